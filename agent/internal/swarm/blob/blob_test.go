package blob

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Who waits for bytes gets those too that another program has put into the store.
func TestBytesOfOthers(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	content := make([]byte, 1<<20)
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	h, err := NewCache(st).Open(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	other, err := st.Blob(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	time.AfterFunc(PollInterval/2, func() {
		if err := other.WriteAt(content, 0); err != nil {
			t.Error(err)
		}
	})
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if err := h.Wait(ctx, h.Whole()); err != nil {
		t.Fatal(err)
	}
}

// What the disk does not give ends the reading, and is fetched again for the next who asks.
func TestUnreadableBytes(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	content := make([]byte, 1<<20)
	h, err := NewCache(st).Open(ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))})
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	if err := h.WriteAt(content, 0); err != nil {
		t.Fatal(err)
	}
	failReads(t, h.Ref)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	if _, err := h.Hash(ctx); !errors.Is(err, unix.EBADF) {
		t.Errorf("reading it: %v", err)
	}
	if missing := h.Missing(h.Whole()); len(missing) != 1 || missing[0] != (ztoc.Range{End: readStep}) {
		t.Errorf("to be fetched again: %v", missing)
	}
}

// A job whose manifest lies about a layer's size does not hide the layer from other jobs.
func TestFindAmongLies(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	s, content := NewCache(st), make([]byte, 1<<20)
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	honest, err := s.Open(ref)
	if err != nil {
		t.Fatal(err)
	}
	if err := honest.WriteAt(content, 0); err != nil {
		t.Fatal(err)
	}
	honest.Close()
	lie, err := s.Open(ztoc.BlobRef{Digest: ref.Digest, Size: 1})
	if err != nil {
		t.Fatal(err)
	}
	defer lie.Close()
	if found, ok := s.Find(ref.Digest); !ok || found != ref {
		t.Errorf("found %v", found)
	}
}

// failReads has all reads of a blob's open file fail: in its place comes one that can only be written.
func failReads(t *testing.T, ref ztoc.BlobRef) {
	t.Helper()
	fds, err := filepath.Glob("/proc/self/fd/*")
	if err != nil {
		t.Fatal(err)
	}
	for _, fd := range fds {
		path, err := os.Readlink(fd)
		if err != nil || !strings.HasPrefix(filepath.Base(path), ref.Digest.Hex()) {
			continue
		}
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		n, err := strconv.Atoi(filepath.Base(fd))
		if err == nil {
			err = unix.Dup3(int(f.Fd()), n, unix.O_CLOEXEC)
		}
		if err != nil {
			t.Fatal(err)
		}
		return
	}
	t.Fatalf("%s is not open", ref.Digest)
}

// Wait resumes at the first gap, but must notice bytes before it that were dropped meanwhile.
func TestWaitRechecksDroppedPrefix(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	h, err := NewCache(st).Open(ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: scanStep + store.BlockSize})
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	write := func(off, n int64) {
		if err := h.WriteAt(make([]byte, n), off); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Millisecond) // lets the waiter run
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- h.Wait(ctx, h.Whole()) }()
	write(0, scanStep)
	h.Drop(ztoc.Range{End: store.BlockSize})
	if write(scanStep, store.BlockSize); len(done) > 0 {
		t.Error("Wait returned although the first block is missing")
	}
	write(0, store.BlockSize)
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// A node checks every blob each time it tells peers what it has cached, so one check must not get slower as the cache grows.
func TestCompleteDoesNotScanTheCache(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 64 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	c := NewCache(st)
	add := func(name string, cached int) ztoc.BlobRef {
		ref := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte(name)), Size: 2 * store.BlockSize}
		h, err := c.Open(ref)
		if err == nil {
			err = errors.Join(h.WriteAt(make([]byte, cached), 0), h.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		return ref
	}
	whole := add("whole", 2*store.BlockSize)
	refs := []ztoc.BlobRef{whole, whole, add("partial", store.BlockSize), {Digest: ztoc.DigestOf([]byte("absent")), Size: 1}}
	if err := st.PutImage(store.Image{Key: whole.Digest.Hex(), Blobs: refs}); err != nil {
		t.Fatal(err)
	}
	list := func() {
		for _, ref := range refs {
			if got := c.IsComplete(ref); got != (ref == whole) {
				t.Errorf("%v is complete: %v", ref, got)
			}
		}
	}
	before := testing.AllocsPerRun(10, list)
	const others = 200
	for i := range others {
		add(strconv.Itoa(i), store.BlockSize)
	}
	if after := testing.AllocsPerRun(10, list); after >= before+others {
		t.Errorf("%v allocations, and %v beside %d other blobs", before, after, others)
	}
}
