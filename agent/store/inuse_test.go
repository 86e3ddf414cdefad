package store

import (
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

func TestSharedLayersAreNoUse(t *testing.T) {
	s := openStore(t, t.TempDir()+"/s", Options{})
	base, a, b := fill(t, s, content(1, 1<<20), time.Hour), fill(t, s, content(2, 1<<20), time.Hour), fill(t, s, content(3, 1<<20), time.Hour)
	for name, blobs := range map[string][]ztoc.BlobRef{"base": {base}, "a": {base, a}, "b": {base, b}} {
		put(t, s, KindTable, name, content(4, 100))
		im := Image{Key: string(ztoc.DigestOf([]byte(name))), Reference: name, Blobs: blobs, Files: []File{{KindTable, name}}}
		if err := s.PutImage(im); err != nil {
			t.Fatal(err)
		}
	}
	inUse := func(want ...string) {
		t.Helper()
		list, err := s.List()
		var got []string
		for _, im := range list {
			if im.InUse {
				got = append(got, im.Reference)
			}
		}
		if slices.Sort(got); err != nil || !slices.Equal(got, want) {
			t.Errorf("in use: %q, want %q (%v)", got, want, err)
		}
	}
	inUse()
	openBlob(t, s, base)
	openBlob(t, s, a)
	inUse("a")
	metadata, err := s.Get(KindTable, "base") // as its mount does
	if err != nil {
		t.Fatal(err)
	}
	defer metadata.Close()
	inUse("a", "base")
}
