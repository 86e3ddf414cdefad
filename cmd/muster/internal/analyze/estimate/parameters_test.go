package estimate

import (
	"math"
	"testing"

	"github.com/muster-hpc/muster/costmodel"
)

func TestParseRange(t *testing.T) {
	for text, want := range map[string]costmodel.Range{
		"31.5MB/s":         {Low: 31.5e6, Mid: 31.5e6, High: 31.5e6},
		"2..8 MB/s":        {Low: 2e6, Mid: 4e6, High: 8e6},
		"22..31.5..46MB/s": {Low: 22e6, Mid: 31.5e6, High: 46e6},
		"10Gbit/s":         {Low: 1.25e9, Mid: 1.25e9, High: 1.25e9},
	} {
		got, err := parseRange(text, "B/s")
		if err != nil || math.Abs(got.Mid/want.Mid-1) > 1e-9 || got.Low != want.Low || got.High != want.High {
			t.Errorf("%s is %+v, %v; want %+v", text, got, err, want)
		}
	}
	if got, err := parseRange("13%", "share"); err != nil || math.Abs(got.Mid-0.13) > 1e-12 {
		t.Errorf("13%% is %+v, %v", got, err)
	}
	// The help shows defaults as one would give them.
	for name, p := range costmodel.Defaults(costmodel.Study(), "") {
		if got, err := parseRange(writtenRange(p), p.Unit); err != nil || math.Abs(got.High-p.High) > p.High/1000 {
			t.Errorf("%s: %s is %+v, %v; want %+v", name, writtenRange(p), got, err, p.Range)
		}
	}
}

func FuzzArguments(f *testing.F) {
	f.Add("a=2x1,5GB+3Mi@base")
	f.Add("1..2MB/s")
	f.Fuzz(func(t *testing.T, text string) {
		if r, err := parseRange(text, "B/s"); err == nil && !(r.Low <= r.High) {
			t.Errorf("%q is %+v", text, r)
		}
		if img, err := parseSizes(text); err == nil && (len(img.Layers) > maxLayers || img.Bytes() < 1) {
			t.Errorf("%q has %g bytes in %d layers", text, img.Bytes(), len(img.Layers))
		}
	})
}
