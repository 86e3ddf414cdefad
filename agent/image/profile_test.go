package image

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
)

// TestWarmFile keeps a warm file, uses it, and goes on without it when it is cut or belongs to other layers.
func TestWarmFile(t *testing.T) {
	w := newWorld(t, "gzip")
	s := newStore(t)
	im := w.open(s)
	p := lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Layer: 0, Start: 0, End: 4096}}}
	im.keepProfile(p)
	var good bytes.Buffer
	c := im.Config()
	if err := lazyfs.WriteWarm(t.Context(), &good, c.Layers, c.Blobs, p); err != nil {
		t.Fatal(err)
	}
	keep := func(b []byte) {
		f, err := c.KeepWarm(func(w io.Writer) error { _, err := w.Write(b); return err })
		if err != nil {
			t.Fatal(err)
		}
		f.Close()
	}
	other := bytes.Clone(good.Bytes())
	other[len(other)-40] ^= 1 // in the digests at its end
	for _, tc := range []struct {
		name string
		b    []byte
		want string
	}{
		{"whole", good.Bytes(), "warm"},
		{"cut", good.Bytes()[:good.Len()/2], "profile"},
		{"of something else", other, "profile"},
		{"empty", nil, "profile"},
	} {
		keep(tc.b)
		im := w.open(s)
		if im.Start() != tc.want {
			t.Errorf("%s: the start is by %q, want %q", tc.name, im.Start(), tc.want)
		}
		if _, err := lazyfs.New(im.Config()); err != nil {
			t.Errorf("%s: no server: %v", tc.name, err)
		}
		_, err := s.Get(store.KindWarm, im.startKey)
		if gone := errors.Is(err, fs.ErrNotExist); gone != (tc.want != "warm") {
			t.Errorf("%s: afterwards %v", tc.name, err)
		}
	}
}

// TestBelieve: what a job's mount has made of tables that were only for that job serves every later mount, once they are believed, and none before.
func TestBelieve(t *testing.T) {
	w := newWorld(t, "gzip")
	s := newStore(t)
	im := w.open(s)
	img := im.Resolved
	indexes := layerindex.In(s)
	var tables [][]byte
	for _, l := range img.Layers {
		packed := indexes.Get(l, layerindex.Trusted)
		if err := errors.Join(indexes.Put(l, layerindex.Job("job"), packed), indexes.Delete(l.Digest, layerindex.Trusted)); err != nil {
			t.Fatal(err)
		}
		tables = append(tables, packed)
	}
	mine := w.open(s, func(o *Options) { o.Job = "job" })
	p := lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Layer: 0, Start: 0, End: 4096}}}
	mine.keepProfile(p)
	c := mine.Config()
	f, err := c.KeepWarm(func(to io.Writer) error { return lazyfs.WriteWarm(t.Context(), to, c.Layers, c.Blobs, p) })
	if err != nil {
		t.Fatal(err)
	}
	f.Close()
	for _, believed := range []bool{false, true} {
		for i, l := range img.Layers {
			if believed {
				if err := indexes.Put(l, layerindex.Trusted, tables[i]); err != nil {
					t.Fatal(err)
				}
			}
		}
		Believe(s, img, "job")
		f, err := s.Get(store.KindWarm, mine.startKey)
		if (err == nil) != believed {
			t.Fatalf("believed %v: %v", believed, err)
		}
		if err == nil {
			f.Close()
		}
	}
	if im := w.open(s); im.Start() != "warm" {
		t.Errorf("the next mount starts by %q", im.Start())
	}
}

func TestLongerProfileExtendsAnAttachedOne(t *testing.T) {
	w := newWorld(t, "gzip")
	short, long := lazyfs.ProfileRange{End: 4096}, lazyfs.ProfileRange{Start: 1 << 20, End: 2 << 20}
	c, err := origin.New(origin.Options{})
	check(t, err)
	defer c.Close()
	location, err := c.IndexLocation(t.TempDir())
	check(t, err)
	w.attachIndex(func(im *Image) {
		im.keepProfile(lazyfs.Profile{Ranges: []lazyfs.ProfileRange{short}})
		check(t, published.AddProfile(t.Context(), location, im.Resolved, lazyfs.Profile{Ranges: []lazyfs.ProfileRange{long}}.Encode()))
	})
	got := w.open(newStore(t), func(o *Options) { o.IndexLocation = location }).Config().Profile.Ranges
	if !slices.Equal(got, []lazyfs.ProfileRange{short, long}) {
		t.Errorf("the profile is %v", got)
	}
}

func TestProfileOfARepeatedLayer(t *testing.T) {
	s := newStore(t)
	layer := newWorld(t, "gzip").open(s).Resolved.Layers[0]
	found := Surveyed{
		Image: origin.Image{Layers: []origin.Descriptor{layer, layer}}, Tables: [][]byte{layerindex.In(s).Get(layer, layerindex.Trusted), nil},
		Profile: lazyfs.Profile{Ranges: []lazyfs.ProfileRange{{Layer: 1, End: 512}}}.Encode(),
	}
	if got := found.StartRanges()[layer.Digest]; len(got) != 1 {
		t.Errorf("the startup working set is %v", got)
	}
}
