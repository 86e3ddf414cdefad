package ztoc

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"math/rand/v2"
	"testing"
)

// Both ways to hash spans give the digests of crypto/sha256, whichever this CPU uses.
func TestBlobHasher(t *testing.T) {
	blob := make([]byte, 16*layerSegment+3*bufferSize+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(blob)
	for _, lanes := range []bool{false, true} {
		h, r := newBlobHasher(layerSegment, lanes), rand.New(rand.NewPCG(1, 2))
		b := &buffer{b: blob}
		b.retain()
		var spans []Range
		for at := int64(0); at < b.end(); at = spans[len(spans)-1].End {
			start := min(max(0, at-1+r.Int64N(4)), b.end()) // a shared byte, or a gap
			span := Range{start, min(start+1+r.Int64N(bufferSize), b.end())}
			middle := span.Start + span.Len()/2
			h.writeUpTo(b, span.Start)
			h.writeSpan(b, Range{span.Start, middle})
			h.writeSpan(b, Range{middle, span.End})
			h.endSpan()
			spans = append(spans, span)
		}
		z := &Ztoc{rows: make([]byte, len(spans)*rowSize)}
		if got := h.finish(z.rows); got != DigestFromSum(sha256.Sum256(blob)) || b.refs.Load() != 1 {
			t.Errorf("lanes %v: digest %s, and %d references to the buffer", lanes, got, b.refs.Load())
		}
		for i, span := range spans {
			if z.row(i).digest != sha256.Sum256(b.slice(span)) {
				t.Errorf("lanes %v: wrong digest of span %v", lanes, span)
			}
		}
	}
}

func TestLayersHaveSegments(t *testing.T) {
	content := make([]byte, layerSegment+bufferSize)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	layer := tarOf(t, file{tar.Header{Typeflag: tar.TypeReg, Name: "large"}, content})
	for name, blob := range map[string][]byte{"tar": layer, "gzip": gz(t, layer), "zstd": zsFrames(t, layer, 1<<20)} {
		built, sums, err := Build(bytes.NewReader(blob), BuildOptions{})
		noError(t, err)
		packed, err := Pack(built)
		noError(t, err)
		z, err := Unpack(packed)
		noError(t, err)
		segments := z.Segments(BlobRef{Digest: sums.Blob, Size: sums.BlobSize})
		if len(segments) != 2 {
			t.Fatalf("%s: %d segments", name, len(segments))
		}
		corrupt := bytes.Clone(blob)
		corrupt[len(corrupt)-1]++
		for i, s := range segments {
			intact, err1 := segmentMatches(s, bytes.NewReader(blob[s.Start:]))
			unchanged, err2 := segmentMatches(s, bytes.NewReader(corrupt[s.Start:]))
			noError(t, err1, err2)
			if !intact || unchanged != (i == 0) {
				t.Errorf("%s: segment %d matches the blob: %v, and its corrupt copy: %v", name, i, intact, unchanged)
			}
		}
	}
}

func TestSegmentWithoutStatesDoesNotMatch(t *testing.T) {
	for _, s := range []Segment{{}, {Range: Range{End: 64}}} {
		if ok, err := segmentMatches(s, bytes.NewReader(make([]byte, 64))); ok || err != nil {
			t.Errorf("%v: %v, %v", s.Range, ok, err)
		}
	}
}
