package blob

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

func TestSegmentsAreHashedInParallel(t *testing.T) {
	content := bytes.Repeat([]byte("weights "), 2<<20+1)
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	z, err := ztoc.BuildRaw(bytes.NewReader(content), ref.Size, ztoc.BuildOptions{})
	if err != nil {
		t.Fatal(err)
	}
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	h, err := NewCache(st).Open(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	if err := h.WriteAt(content, 0); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var reads atomic.Int64
	second := make(chan struct{})
	release := sync.OnceFunc(func() { close(second) })
	ctx = WithPace(ctx, func(ctx context.Context, _ int64) { // the first read waits for another one
		if reads.Add(1) > 1 {
			release()
		}
		select {
		case <-second:
		case <-ctx.Done():
		}
	})
	if err := errors.Join(h.HashSegments(ctx, z.Segments(ref), 2), ctx.Err()); err != nil || reads.Load() < 2 {
		t.Fatalf("%d reads: %v", reads.Load(), err)
	}

	h.Drop(ztoc.Range{End: store.BlockSize})
	if err := h.WriteAt(make([]byte, store.BlockSize), 0); err != nil {
		t.Fatal(err)
	}
	if err := h.HashSegments(ctx, z.Segments(ref), 2); !errors.Is(err, ztoc.ErrMismatch) {
		t.Errorf("with a corrupt block: %v", err)
	}
}
