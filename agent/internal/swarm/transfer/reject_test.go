package transfer

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// An indexedJob has a layer that all its nodes had cached before, so nobody knows where its pieces came from.
type indexedJob struct {
	*testJob
	sessions []*Session
	span     ztoc.Range
	block    ztoc.Range // within span
	reader   *Session   // the node furthest from the span's root
}

func newIndexedJob(t *testing.T, nodes, seeds int) *indexedJob {
	layer := images.Tar(images.File("file", string(randomContent())))
	j := &indexedJob{testJob: newTestJobOf(t, nodes, layer)}
	for i := range j.spec.Hosts {
		j.spec.Hosts[i].Seed = i < seeds
	}
	z, _, err := ztoc.Build(bytes.NewReader(layer), ztoc.BuildOptions{})
	j.check(err)
	packed, err := ztoc.Pack(z)
	j.check(err)
	j.sessions, j.span = j.joinAll(), z.Span(z.NumSpans()/2).Blob
	j.block = ztoc.Range{Start: j.span.Start + store.BlockSize, End: j.span.Start + store.BlockSize + 1}.Widen(store.BlockSize, z.BlobSize)
	for _, s := range j.sessions {
		j.check(layerindex.In(s.svc.Cache.Store).Put(s.Plan.Descriptor(layerBlob), layerindex.Trusted, packed))
		j.check(s.Blobs[layerBlob].WriteAt(layer, 0))
	}
	depth := func(s *Session) int { return s.Plan.Depth(s.misses.segmentAt(layerBlob, j.block).tree, s.Plan.Me) }
	j.reader = slices.MaxFunc(j.sessions, func(a, b *Session) int { return depth(a) - depth(b) })
	return j
}

func (j *indexedJob) corruptEverywhere() {
	for _, s := range j.sessions {
		j.corrupt(s.Blobs[layerBlob], j.block)
	}
}

func (j *indexedJob) peers() []*Session {
	return slices.DeleteFunc(slices.Clone(j.sessions), func(s *Session) bool { return s == j.reader })
}

func (j *indexedJob) deleteIndex(sessions []*Session) {
	for _, s := range sessions {
		j.check(layerindex.In(s.svc.Cache.Store).Delete(s.Blobs[layerBlob].Ref.Digest, layerindex.Trusted))
	}
}

// rejectAndRead does what a mount does after a mismatch.
func (j *indexedJob) rejectAndRead(r ztoc.Range) {
	j.t.Helper()
	j.check(j.reader.Reject(j.t.Context(), layerBlob, r, "it is corrupt"))
	var got []byte
	j.check(j.reader.Read(j.t.Context(), layerBlob, r, false, func(p []byte) error { got = append(got, p...); return nil }))
	if !bytes.Equal(got, j.registry.layer[r.Start:r.End]) {
		j.t.Error("the range is corrupt again")
	}
}

func TestCorruptSpanAtPeers(t *testing.T) {
	for name, c := range map[string]struct{ nodes, seeds int }{"two nodes": {2, 2}, "a tree": {8, 8}, "one seed": {8, 1}} {
		t.Run(name, func(t *testing.T) {
			j := newIndexedJob(t, c.nodes, c.seeds)
			j.corruptEverywhere()
			j.rejectAndRead(j.span)
			j.wantSent(int(j.span.Len()))
			if late := j.reader.Progress.State().Late; len(late) > 0 {
				t.Errorf("excluded: %v", late)
			}
		})
	}
}

func TestCorruptPartOfASpanAtPeers(t *testing.T) {
	j := newIndexedJob(t, 3, 3)
	j.corruptEverywhere()
	for _, s := range j.peers() {
		s.Blobs[layerBlob].Drop(ztoc.Range{Start: j.block.End, End: j.span.End})
	}
	j.rejectAndRead(j.span)
}

func TestCorruptLayerWithoutIndexAtPeers(t *testing.T) {
	j := newIndexedJob(t, 3, 3)
	j.corruptEverywhere()
	j.deleteIndex(j.sessions)
	j.rejectAndRead(j.reader.Blobs[layerBlob].Whole())
}

func TestPeersThatKeepACorruptSpanAreExcluded(t *testing.T) {
	j := newIndexedJob(t, 4, 4)
	j.corruptEverywhere()
	j.deleteIndex(j.peers())
	j.rejectAndRead(j.span)
	if len(j.reader.Progress.State().Late) == 0 {
		t.Error("no peer was excluded")
	}
}

func TestBlamedPeerIsNotReadAgain(t *testing.T) {
	j := newIndexedJob(t, 2, 2)
	two := ztoc.Range{Start: j.span.Start, End: j.span.End + j.span.Len()}
	for _, s := range j.sessions {
		j.corrupt(s.Blobs[layerBlob], two)
	}
	j.deleteIndex(j.peers())
	j.check(j.reader.Reject(t.Context(), layerBlob, two, "it is corrupt"))
	if got := j.reader.Progress.FromPeers.Load(); got != j.span.Len() {
		t.Errorf("%d bytes from the peer, and one span has %d", got, j.span.Len())
	}
}

func TestPeersKeepAValidSpan(t *testing.T) {
	j := newIndexedJob(t, 3, 3)
	j.corrupt(j.reader.Blobs[layerBlob], j.block)
	j.rejectAndRead(j.span)
	j.wantSent(0)
	for _, s := range j.sessions {
		if !s.Complete() {
			t.Errorf("%s has lost data", s.node.Name)
		}
	}
}

func TestInvalidRechecksAreRefused(t *testing.T) {
	j := newIndexedJob(t, 2, 2)
	s := j.sessions[0]
	for _, q := range []recheckRequest{
		{"another plan", layerBlob, j.span},
		{s.Plan.ID, -1, j.span},
		{s.Plan.ID, metadataBlob, ztoc.Range{End: 1}},
		{s.Plan.ID, layerBlob, ztoc.Range{Start: -1, End: 1}},
		{s.Plan.ID, layerBlob, ztoc.Range{End: 1 << 40}},
	} {
		if _, err := s.svc.handleRecheck(t.Context(), "n1", q); !errors.Is(err, peer.ErrNotHere) {
			t.Errorf("%+v: %v", q, err)
		}
	}
	_, err := s.svc.handleRecheck(t.Context(), "outsider", recheckRequest{s.Plan.ID, layerBlob, j.span})
	if !errors.Is(err, peer.ErrDenied) {
		t.Errorf("a node outside the job: %v", err)
	}
}
