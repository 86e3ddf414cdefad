package units

import (
	"math"
	"strings"
	"testing"
	"time"
)

var parsers = map[string]func(string) (float64, error){
	"size":  ParseSize,
	"share": ParseShare,
	"rate":  func(s string) (float64, error) { return ParseRate(s, 0) },
	"money": func(s string) (float64, error) { return ParseMoney(s, "h") },
	"duration": func(s string) (float64, error) {
		d, err := ParseDuration(s, time.Second)
		return d.Seconds(), err
	},
}

func TestParse(t *testing.T) {
	const refused = -1
	for kind, cases := range map[string]map[string]float64{
		"size":  {"20 gb": 20e9, "20Gi": 20 << 30, "2e+10": 2e10, "1,5GB": 1.5e9, "1,234,567": 1234567, "1,500GB": refused, "1Gbit": refused},
		"rate":  {"100Gbps": 12.5e9, "8 Mb/s": 1e6, "8MB/s": 8e6, "1MiB/s": 1 << 20, "10GbE": 1.25e9, "8mb/s": refused, "8": refused},
		"money": {"$98.32": 98.32, "98,32 USD": 98.32, "$1,200.50/hr": 1200.5, "3 per hour": 3, "€3": refused, "3/day": refused},
		"share": {"50 %": 0.5, "0.25": 0.25, "half": refused},
		"duration": {
			"30": 30, "1h 30min": 5400, "30d": 2592000, "1-02:00:03": 93603, "1.5 hours": 5400,
			"10:30": refused, "1h30": refused, "": refused, "30000000000": refused, "1 month": refused,
		},
	} {
		for text, want := range cases {
			if got, err := parsers[kind](text); (err != nil) != (want == refused) || err == nil && got != want {
				t.Errorf("%s %q: %g, %v; want %g", kind, text, got, err, want)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, s := range []string{"1,5GB", "1-02:00:03", "$1e3/h", "10Gbit/s"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, text string) {
		for kind, parse := range parsers {
			if v, err := parse(text); err == nil && (!(v <= math.MaxInt64) || v < 0 && !strings.Contains(text, "-")) {
				t.Errorf("%s %q is %g", kind, text, v)
			}
		}
	})
}
