package ztoc

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/internal/multisha"
)

func TestSegmentsVerifyTheDigest(t *testing.T) {
	content := make([]byte, 2*fileSegment+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	refOf := func(blob []byte) BlobRef { return BlobRef{Digest: DigestOf(blob), Size: int64(len(blob))} }
	index := func(blob []byte) *Ztoc {
		z, err := BuildRaw(bytes.NewReader(blob), int64(len(blob)), BuildOptions{SpanSize: 300001})
		if err != nil {
			t.Fatal(err)
		}
		packed, err := Pack(z)
		if err == nil {
			z, err = Unpack(packed)
		}
		if err != nil {
			t.Fatal(err)
		}
		return z
	}
	matches := func(segments []Segment, blob []byte) (list []bool) {
		for _, s := range segments {
			ok, err := segmentMatches(s, bytes.NewReader(blob[s.Start:]))
			if err != nil {
				t.Fatal(err)
			}
			list = append(list, ok)
		}
		return list
	}
	for size, want := range map[int][]bool{0: nil, fileSegment: nil, 2 * fileSegment: {true, true}} {
		blob := content[:size]
		if got := matches(index(blob).Segments(refOf(blob)), blob); !slices.Equal(got, want) {
			t.Errorf("%d bytes: %v, want %v", size, got, want)
		}
	}

	forged := slices.Clone(content)
	forged[fileSegment]++
	ref, honest := refOf(content), index(content)
	for _, c := range []struct {
		name string
		z    *Ztoc
		blob []byte
		want []bool
	}{
		{"intact", honest, content, []bool{true, true, true}},
		{"corrupt", honest, forged, []bool{true, false, true}},
		{"truncated", honest, content[:2*fileSegment], []bool{true, true, false}},
		{"forged together with its index", index(forged), forged, []bool{true, true, false}},
		{"the index of a shorter blob", index(content[:2*fileSegment]), content, nil},
	} {
		if got := matches(c.z.Segments(ref), c.blob); !slices.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}

// Commit 4bb08b5 wrote the sample with 'muster ztoc build --format muster', from the decompressed segments.tar.gz.
func TestSegmentsOfAnEarlierRelease(t *testing.T) {
	packed, indexErr := os.ReadFile("testdata/segments-4bb08b5.ztoc")
	compressed, layerErr := os.ReadFile("testdata/segments.tar.gz")
	if err := errors.Join(indexErr, layerErr); err != nil {
		t.Fatal(err)
	}
	r, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		t.Fatal(err)
	}
	layer, layerErr := io.ReadAll(r)
	z, indexErr := Unpack(packed)
	if err := errors.Join(indexErr, layerErr); err != nil {
		t.Fatal(err)
	}
	segments := z.Segments(BlobRef{Digest: DigestOf(layer), Size: int64(len(layer))})
	if len(segments) != 3 {
		t.Fatalf("%d segments, want 3", len(segments))
	}
	for i, s := range segments {
		if ok, err := segmentMatches(s, bytes.NewReader(layer[s.Start:])); !ok || err != nil {
			t.Errorf("segment %d: %v, %v", i, ok, err)
		}
	}
}

// segmentMatches reports whether r starts with the segment's bytes.
func segmentMatches(s Segment, r io.Reader) (bool, error) {
	return multisha.Verify([]Segment{s}, func(int64) io.Reader { return r }, make([]byte, 32<<10))
}
