package filecache

import (
	"bytes"
	"errors"
	"io"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

type countingReader struct {
	io.ReaderAt
	read atomic.Int64
}

func (r *countingReader) ReadAt(p []byte, off int64) (int, error) {
	r.read.Add(int64(len(p)))
	return r.ReaderAt.ReadAt(p, off)
}

func TestComparisonStopsAtRewrittenStart(t *testing.T) {
	const size = 8 * chunkSize
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	layer := ztoc.BlobRef{Digest: ztoc.IdentityOf("file"), Size: size}
	blob, err := st.Blob(layer)
	if err != nil {
		t.Fatal(err)
	}
	defer blob.Close()
	if err := blob.WriteAt(make([]byte, size), 0); err != nil {
		t.Fatal(err)
	}
	for changed, want := range map[int]int64{0: chunkSize, size - 1: size} {
		data := make([]byte, size)
		data[changed] = 1
		file := &countingReader{ReaderAt: bytes.NewReader(data)}
		err := Cache{Store: st}.CompareLocal(t.Context(), layer, ztoc.Range{End: size}, file)
		if !errors.Is(err, userfile.ErrChanged) || file.read.Load() != want {
			t.Errorf("byte %d differs: %v after %d bytes, want %d", changed, err, file.read.Load(), want)
		}
	}
}

func TestForeignLayerWithEqualAttributesIsNotUsed(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	ref := ztoc.BlobRef{Digest: ztoc.IdentityOf("file"), Size: 1}
	blob, err := st.Blob(ref)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(blob.WriteAt([]byte("1"), 0), blob.Close()); err != nil {
		t.Fatal(err)
	}
	own := []userfile.Layer{{BlobRef: ref, Content: bytes.NewReader([]byte("2"))}}
	for _, c := range []Cache{{Store: st}, {Store: st, Private: true}} {
		c.Names(t.Context(), "/tmp/file", 1, own)
		c.MarkForeign(ref.Digest)
		c.Remember("/tmp/file", 1, own)
		if c.Names(t.Context(), "/tmp/file", 1, own)[0] == ref.Digest {
			t.Errorf("private %v: the file has the name of another node's", c.Private)
		}
	}
}
