package image

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// fiveFiles returns an archive with the incompressible files a to e, of 1 MiB each.
func fiveFiles(t testing.TB) []byte {
	var entries []images.Entry
	for _, name := range "abcde" {
		content := make([]byte, 1<<20)
		rand.NewChaCha8([32]byte{byte(name)}).Read(content)
		entries = append(entries, images.File(string(name), string(content)))
	}
	var archive bytes.Buffer
	if err := images.WriteTar(&archive, entries...); err != nil {
		t.Fatal(err)
	}
	return archive.Bytes()
}

func worldWithBlob(t *testing.T, layer images.Blob) *world {
	layout := t.TempDir()
	if err := images.WriteLayout(layout, layer); err != nil {
		t.Fatal(err)
	}
	return newWorldOf(t, layout)
}

// expectProfile checks the startup profile of two commands on one cache, and of two surveys and then a command on another.
func (w *world) expectProfile(want ...lazyfs.ProfileRange) {
	w.t.Helper()
	start := func(s *store.Store) lazyfs.Profile { return w.open(s).Config().Profile }
	survey := func(s *store.Store) lazyfs.Profile {
		surveyed, err := Survey(w.t.Context(), Options{Repo: w.repo(), Store: s})
		check(w.t, err)
		if surveyed.Profile != nil {
			w.t.Error("hints were taken for a recorded profile")
		}
		p, _ := lazyfs.DecodeProfile(surveyed.Hints)
		return p
	}
	a, b := newStore(w.t), newStore(w.t)
	for i, got := range []lazyfs.Profile{start(a), start(a), survey(b), survey(b), start(b)} {
		if !slices.Equal(got.Ranges, want) {
			w.t.Errorf("start %d has the profile %v, want %v", i, got.Ranges, want)
		}
	}
}

func TestPrioritizedFilesAreTheProfile(t *testing.T) {
	for _, first := range [][]string{nil, {"d", "b"}} {
		layer, err := images.PrioritizedEStargz(fiveFiles(t), first...)
		if err != nil {
			t.Fatal(err)
		}
		w := worldWithBlob(t, layer)
		im := w.open(newStore(t))
		var want lazyfs.Profile
		for _, name := range first {
			row, err := im.Table().Resolve(name, true)
			if err != nil {
				t.Fatal(err)
			}
			want = want.Merge(im.fileProfile(row, []ztoc.Range{{End: 1 << 20}}))
		}
		w.expectProfile(want.Ranges...)
	}
}

const prefetchList = `{"version": "1.0", "prefetch_spans": [
	{"start_span": 0, "end_span": 0, "priority": 1}, {"start_span": 4, "end_span": 5}, {"start_span": 99, "end_span": 100}]}`

// The spans of a plain tar are a grid.
func TestPrefetchListIsTheProfile(t *testing.T) {
	const span = ztoc.DefaultSpanSize
	for list, want := range map[string][]lazyfs.ProfileRange{prefetchList: {{Start: 4 * span, End: 6 * span}, {End: span}}, "<html>": nil} {
		archive := fiveFiles(t)
		layer := images.NewBlob("application/vnd.oci.image.layer.v1.tar", archive)
		layer.DiffID = string(ztoc.DigestOf(archive))
		w := worldWithBlob(t, layer)
		x, err := w.open(newStore(t)).MakeIndex(t.Context(), IndexOptions{PlainSOCI: true, SOCISpan: span})
		if err != nil {
			t.Fatal(err)
		}
		x.manifest.Layers = append(x.manifest.Layers, x.blob(origin.MediaTypePrefetch, []byte(list), map[string]string{sociLayerDigest: layer.DiffID}))
		if err := x.Push(t.Context(), w.repo()); err != nil {
			t.Fatal(err)
		}
		w.expectProfile(want...)
	}
}

func FuzzPrefetchList(f *testing.F) {
	z, _, err := ztoc.Build(bytes.NewReader(fiveFiles(f)), ztoc.BuildOptions{})
	if err != nil {
		f.Fatal(err)
	}
	f.Add([]byte(prefetchList))
	f.Fuzz(func(t *testing.T, list []byte) {
		for _, h := range sociHints(0, z, list) {
			if h.Start < 0 || h.Start >= h.End || h.End > z.InflatedSize {
				t.Errorf("%q gives %v", list, h)
			}
		}
	})
}
