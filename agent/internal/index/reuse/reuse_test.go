package reuse

import (
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

func build(t testing.TB, s *images.Series) (Source, []byte) {
	_, archive := s.Build()
	z, _, err := ztoc.Build(bytes.NewReader(archive), ztoc.BuildOptions{SpanSize: 8 << 10, FileDigests: true})
	if err != nil {
		t.Fatal(err)
	}
	return Source{Index: z, IndexDigest: z.Blob, Digests: z.FileDigests()}, archive
}

func covers(ranges []ztoc.Range, r ztoc.Range) bool {
	return slices.ContainsFunc(ranges, func(o ztoc.Range) bool { return o.Contains(r) })
}

// In a plain tar archive, offsets in the blob and in the layer are the same.
func TestPlanGivesEveryFileFromListedRanges(t *testing.T) {
	for seed := range uint64(50) {
		series := images.NewSeries(seed, 300_000)
		var donors []Source
		archives := map[ztoc.Digest][]byte{}
		for i := range 1 + int(seed%3) {
			donor, archive := build(t, series)
			if hole := (ztoc.Range{Start: 50_000, End: 120_000}); i == 0 && seed%2 == 0 {
				donor.Has = func(r ztoc.Range) bool { return r.Intersect(hole).Empty() }
			}
			donors, archives[donor.Index.Blob] = append(donors, donor), archive
			series.Edit(10)
		}
		layer, archive := build(t, series)
		p, err := Decode(Make([]Source{layer}, donors, false).Encode())
		if err != nil || len(p.Layers) != 1 {
			t.Fatalf("seed %d: %+v, %v", seed, p, err)
		}
		for _, f := range layer.Digests {
			matched, rest := p.Layers[0].Split(f.Range)
			if len(matched)+len(rest) != 1 || len(rest) == 1 && !covers(p.Layers[0].Ranges, f.Range) {
				t.Fatalf("seed %d: file at %v is split or not listed", seed, f.Range)
			}
			for _, m := range matched {
				donor, theirs := p.Donors[m.Donor], m.InDonor(m.Range)
				if !covers(donor.Ranges, theirs) || !bytes.Equal(archives[donor.Blob.Digest][theirs.Start:theirs.End], archive[f.Start:f.End]) {
					t.Fatalf("seed %d: file at %v differs from its match, or that is not listed", seed, f.Range)
				}
			}
		}
	}
}

func TestUnrelatedLayersHaveNoPlan(t *testing.T) {
	layer, _ := build(t, images.NewSeries(1, 300_000))
	donor, _ := build(t, images.NewSeries(2, 300_000))
	if p := Make([]Source{layer}, []Source{donor}, true); p != nil {
		t.Fatalf("%+v", p)
	}
}

func TestChoose(t *testing.T) {
	// node has versions 1, 2, ... to the given percentages.
	node := func(inJob bool, percent ...int64) Node {
		n := Node{InJob: inJob}
		for i, present := range percent {
			d := ztoc.Digest(fmt.Sprint(i + 1))
			if present > 0 {
				n.Versions = append(n.Versions, Version{
					Digest: d, Seen: time.Unix(int64(i), 0), Layers: []CachedLayer{{ztoc.BlobRef{Digest: d, Size: 100}, present}},
				})
			}
		}
		return n
	}
	for name, c := range map[string]struct {
		nodes Nodes
		want  string
	}{
		"nothing":                     {Nodes{node(true)}, "[]"},
		"the newest complete one":     {Nodes{node(true, 100, 100)}, "[2]"},
		"a series of rebuilds":        {Nodes{node(true, 100, 5, 5, 5, 5)}, "[1 5 4]"},
		"what most of the job has":    {Nodes{node(true, 100, 100), node(true, 100, 5)}, "[1 2]"},
		"a holder outside the job":    {Nodes{node(true), node(false, 100, 100)}, "[2]"},
		"only parts on another node":  {Nodes{node(true), node(true, 50)}, "[]"},
		"parts of several, all local": {Nodes{node(true, 20, 50)}, "[2 1]"},
	} {
		var got []ztoc.Digest
		for _, v := range c.nodes.Choose("new", nil) {
			got = append(got, v.Digest)
		}
		if fmt.Sprint(got) != c.want {
			t.Errorf("%s: got %v, want %s", name, got, c.want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	series := images.NewSeries(1, 100_000)
	donor, _ := build(f, series)
	series.Edit(3)
	layer, _ := build(f, series)
	r, err := gzip.NewReader(bytes.NewReader(Make([]Source{layer}, []Source{donor}, false).Encode()))
	if err != nil {
		f.Fatal(err)
	}
	text, _ := io.ReadAll(r)
	f.Add(text)
	f.Add(bytes.ReplaceAll(text, []byte(`"Donor":0`), []byte(`"Donor":1`)))
	f.Fuzz(func(t *testing.T, text []byte) {
		var b bytes.Buffer
		w := gzip.NewWriter(&b)
		_, _ = w.Write(text)
		_ = w.Close()
		p, err := Decode(b.Bytes())
		if err != nil {
			if !errors.Is(err, ztoc.ErrInvalid) {
				t.Fatal(err)
			}
			return
		}
		for _, l := range p.Layers {
			matched, _ := l.Split(ztoc.Range{End: 1 << 60})
			for _, m := range matched {
				if theirs := m.InDonor(m.Range); theirs.Start < 0 || theirs.Empty() || p.Donors[m.Donor].Bytes() < 0 || l.Reused() < 0 {
					t.Fatalf("accepted %+v", m)
				}
			}
		}
	})
}
