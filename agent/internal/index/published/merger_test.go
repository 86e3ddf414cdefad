package published

import (
	"testing"

	"github.com/muster-hpc/muster/lazyfs"
)

func TestVersionsOfOneRunReplaceEachOther(t *testing.T) {
	profile := func(layer int, end int64) lazyfs.Profile {
		return lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Layer: layer, End: end}}}
	}
	var m ProfileMerger
	stored := profile(0, 1000)
	for _, tt := range []struct {
		what            string
		other, run, all int64 // what another run stores first, what this one has read, and the result
	}{
		{"a few more pages", 0, 50, 1000},
		{"much more", 0, 500, 1500},
		{"the last pages of that run", 0, 501, 1501},
		{"a bulk read is taken out", 0, 200, 1200},
		{"another run has written", 1000, 210, 2200},
	} {
		stored = stored.Merge(profile(2, tt.other))
		next, changed := m.Merge(stored, profile(1, tt.run))
		if next.Bytes() != tt.all || changed != (next.Bytes() != stored.Bytes()) {
			t.Errorf("%s: %d bytes, changed: %v", tt.what, next.Bytes(), changed)
		}
		stored = next
	}
}
