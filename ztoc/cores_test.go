package ztoc

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"math/rand/v2"
	"testing"
)

// An unevenReader returns a random number of bytes from each call.
type unevenReader struct {
	r      io.Reader
	random *rand.Rand
}

func (u unevenReader) Read(p []byte) (int, error) { return u.r.Read(p[:1+u.random.IntN(len(p))]) }

// denseLayer returns a gzip layer that is hardly compressed, but has blocks at which a worker can begin.
func denseLayer(t *testing.T, mebibytes int) []byte {
	piece := make([]byte, 1<<20)
	rand.NewChaCha8([32]byte{}).Read(piece)
	for i := range 64 << 10 {
		piece[i] &= 0x7f
	}
	var header, member bytes.Buffer
	w, _ := gzip.NewWriterLevel(&member, gzip.HuffmanOnly)
	_, err := w.Write(piece)
	err = errors.Join(err, w.Close(), tar.NewWriter(&header).WriteHeader(&tar.Header{Name: "f", Size: int64(mebibytes) << 20}))
	if err != nil {
		t.Fatal(err)
	}
	return append(gz(t, header.Bytes()), bytes.Repeat(member.Bytes(), mebibytes)...)
}

// Several cores read ahead of the last seek point, which must not count towards the length of a span. How far they get depends on
// the machine, but with the largest spans any read-ahead exceeds the limit.
func TestIndexDoesNotDependOnCores(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long")
	}
	blob := denseLayer(t, 72)
	for _, spanSize := range []int64{DefaultSpanSize, maxSpan - 1<<20} {
		var first []byte
		for _, cores := range []int{1, 30, 192} {
			arriving := unevenReader{bytes.NewReader(blob), rand.New(rand.NewPCG(1, uint64(cores)))}
			z, _, err := Build(arriving, BuildOptions{Cores: cores, SpanSize: spanSize, MaxBlock: 1 << 20, FileDigests: true})
			if err != nil {
				t.Fatalf("spans of %d bytes, %d cores: %v", spanSize, cores, err)
			}
			packed, err := Pack(z)
			if err != nil {
				t.Fatal(err)
			}
			packed = append(packed, z.FileDigests().Encode()...)
			if first == nil {
				first = packed
			}
			if !bytes.Equal(packed, first) {
				t.Errorf("spans of %d bytes: %d cores give another index than one", spanSize, cores)
			}
		}
	}
}
