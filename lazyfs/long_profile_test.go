package lazyfs_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/lazyfs"
)

// rowsOf returns the rows of an encoded profile as releases up to 0.3.0 read them.
func rowsOf(encoded []byte) (p lazyfs.Profile) {
	for line := range strings.Lines(string(encoded)) {
		var r lazyfs.ProfileRange
		if _, err := fmt.Sscan(line, &r.Layer, &r.Start, &r.End); err == nil {
			p.Ranges = append(p.Ranges, r)
		}
	}
	return p
}

func TestLongProfileStaysWithinReleasedLimits(t *testing.T) {
	for _, ranges := range []int64{1, 3, 16383} {
		var p lazyfs.Profile
		size := 7 << 30 / ranges &^ 4095
		for i := range ranges {
			p.Ranges = append(p.Ranges, lazyfs.ProfileRange{Layer: int(i % 3), Start: i * size, End: (i + 1) * size})
		}
		encoded := p.Merge().Encode()
		if got, err := lazyfs.DecodeProfile(encoded); err != nil || !slices.Equal(got.Ranges, p.Ranges) {
			t.Errorf("%d ranges of %d bytes became %d of %d: %v", ranges, p.Bytes(), len(got.Ranges), got.Bytes(), err)
		}
		rows := rowsOf(encoded)
		if len(encoded) > 1<<20 || len(rows.Ranges) > 16384 || rows.Bytes() > 512<<20 {
			t.Errorf("%d bytes, with %d rows that add up to %d", len(encoded), len(rows.Ranges), rows.Bytes())
		}
		rows.Ranges = slices.DeleteFunc(rows.Ranges, func(r lazyfs.ProfileRange) bool { return r.Layer > 2 })
		if rows.Bytes() < 500<<20 || p.Beginning().Merge(rows).Bytes() != 512<<20 {
			t.Errorf("earlier releases use %d bytes, or not the first", rows.Bytes())
		}
	}
}

// Commit 52415ad7 wrote the sample, with Profile.Encode.
func TestLongProfileOfAnEarlierRelease(t *testing.T) {
	sample, err := os.ReadFile("testdata/long-52415ad.profile")
	if err != nil {
		t.Fatal(err)
	}
	want := []lazyfs.ProfileRange{{Layer: 0, End: 300 << 20}, {Layer: 1, Start: 1 << 20, End: 700 << 20}, {Layer: 0, Start: 1 << 30, End: 2 << 30}}
	if got, err := lazyfs.DecodeProfile(sample); err != nil || !slices.Equal(got.Ranges, want) {
		t.Errorf("%v, %v; want %v", got.Ranges, err, want)
	}
}

func TestLargeLibraryIsNoBulkRead(t *testing.T) {
	const name, size = "libcudnn.so.9", 120 << 20
	img := build(t, 4<<20, true, []member{file(name, make([]byte, size))})
	var got lazyfs.Profile
	m := mount(t, img, "", func(c *lazyfs.Config) { c.OnProfile = func(p lazyfs.Profile) { got = p } })
	_, err := os.ReadFile(m.path(name))
	m.unmount(t)
	if err != nil || got.Bytes() < size {
		t.Errorf("the profile has %d bytes: %v", got.Bytes(), err)
	}
}
