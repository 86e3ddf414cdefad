package store

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

const (
	// MaxBlob is the largest blob the store takes, in bytes; its presence table takes 64 MiB.
	MaxBlob = 1 << 40

	mapAlign   = 64 << 10 // the largest page size in use, so that a store can be read by any kernel
	mapHeader  = 4 << 10
	blobMagic  = "MUSTERB\x01"
	handOffset = 48 // of the eviction hand in the header
	markOffset = 56 // of the modification time that markUnmodified has set
	touchEvery = int64(time.Second)
)

// A Blob is a handle on the stored part of one blob. While it is open the blob is evicted last. Its methods
// may be called from several goroutines.
type Blob struct {
	file   *file
	closed atomic.Bool
}

// A file is one blob's file, opened once in a process however many handles there are.
type file struct {
	s     *Store
	ref   ztoc.BlobRef
	name  string
	f     *os.File // shared flock held until closed; guarded by mu, like the fields after it
	tail  *os.File // has the header and the words: f, unless the blob is plain
	used  atomic.Int64
	refs  int // guarded by s.mu
	mu    sync.RWMutex
	m     []byte // mapping of header and words; nil after the last handle was closed; guarded by mu
	table presence
	sums  checksums

	writing sync.Mutex // held during a pwrite
	drops   atomic.Int64
}

// Blob opens the stored part of a blob, and makes an empty one if there is none. ErrNoSpace when even that does
// not fit.
func (s *Store) Blob(ref ztoc.BlobRef) (*Blob, error) {
	if err := checkRef(ref); err != nil {
		return nil, err
	}
	name := blobName(ref)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, ErrClosed
	}
	f := s.open[name]
	if f == nil {
		var err error
		if f, err = s.openFile(name, ref, true); err != nil {
			return nil, fmt.Errorf("cache %s: blob %s: %w", s.dir, ref.Digest, err)
		}
		s.open[name] = f
	}
	f.refs++
	return &Blob{file: f}, nil
}

func checkRef(ref ztoc.BlobRef) error {
	if ref.Size < 0 || ref.Size > MaxBlob {
		return fmt.Errorf("blob %s: size %d is out of bounds", ref.Digest, ref.Size)
	}
	_, err := ztoc.ParseDigest(string(ref.Digest))
	return err
}

// enter keeps the mapping in place until exit; false when the handle or the file was closed.
func (b *Blob) enter() bool {
	if b.closed.Load() {
		return false
	}
	b.file.mu.RLock()
	if b.file.m == nil {
		b.file.mu.RUnlock()
		return false
	}
	return true
}

func (b *Blob) exit() { b.file.mu.RUnlock() }

// Ref is the blob's digest and size.
func (b *Blob) Ref() ztoc.BlobRef { return b.file.ref }

// whole is the range of the whole blob.
func (b *Blob) whole() ztoc.Range { return ztoc.Range{End: b.file.ref.Size} }

// clip cuts r to the blob.
func (b *Blob) clip(r ztoc.Range) ztoc.Range {
	return b.whole().Intersect(r)
}

// Missing is what has to be fetched before ReadAt can give r: ranges of whole blocks (or up to the
// blob's end), merged, in order. Nil when all is here.
func (b *Blob) Missing(r ztoc.Range) []ztoc.Range {
	r = b.clip(r)
	if r.Empty() {
		return nil
	}
	all := []ztoc.Range{r.Widen(BlockSize, b.file.ref.Size)}
	if !b.enter() {
		return all
	}
	defer b.exit()
	var out []ztoc.Range
	if b.file.access(func() { out = b.file.table.missing(r) }) != nil {
		return all
	}
	return out
}

// Complete reports whether every block is here. It does not say that they are right: see Verify.
func (b *Blob) Complete() bool { return len(b.Missing(b.whole())) == 0 }

// Present is the number of bytes that are here.
func (b *Blob) Present() int64 {
	n := b.file.ref.Size
	for _, r := range b.Missing(b.whole()) {
		n -= r.Len()
	}
	return n
}

// ReadAt fills p from off, or fails with ErrAbsent when any of it was not here before or after reading. The
// bytes are what was stored, if nothing happened to them: hash them.
func (b *Blob) ReadAt(p []byte, off int64) error {
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	if off < 0 || r.End > b.file.ref.Size || r.End < off {
		return fmt.Errorf("blob %s: read of %v beyond its size %d", b.file.ref.Digest, r, b.file.ref.Size)
	}
	if len(p) == 0 {
		return nil
	}
	if !b.enter() {
		return ErrClosed
	}
	defer b.exit()
	var buf [40]uint64 // words of a read of 4 MiB, and a few
	var rerr error
	err := b.file.access(func() {
		lo, hi := b.file.table.outer(r)
		snap := b.file.table.snapshot(buf[:0], lo, hi)
		if !allPresent(snap, lo, hi) {
			rerr = ErrAbsent
			return
		}
		_, err := b.file.f.ReadAt(p, off)
		if err == io.EOF { // a truncated plain file causes no fault
			_ = b.file.restore()
		}
		var damaged []int64
		if err == nil {
			damaged, err = b.file.damagedBlocks(p, off)
		}
		if !b.file.table.unchanged(snap, lo, hi) {
			rerr = ErrAbsent
			return
		}
		if err != nil {
			rerr = fmt.Errorf("%s: %w", b.file.f.Name(), err)
		}
		for _, block := range damaged {
			b.file.drops.Add(1)
			b.file.table.drop(block, block+1)
			rerr = ErrAbsent
		}
	})
	if err != nil {
		return err
	}
	if rerr == nil {
		b.file.touch()
	}
	return rerr
}

// WriteAt stores p at off: those blocks that p covers wholly and that are absent. What is here already is
// not written again, so that wrong bytes cannot replace right ones; Drop it first. ErrNoSpace when the
// store does not keep it (some of p may have been kept). A write that meets an eviction may be forgotten
// without error.
func (b *Blob) WriteAt(p []byte, off int64) error {
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	if off < 0 || r.End > b.file.ref.Size || r.End < off {
		return fmt.Errorf("blob %s: write of %v beyond its size %d", b.file.ref.Digest, r, b.file.ref.Size)
	}
	lo, hi := presence{size: b.file.ref.Size}.inner(r)
	if lo >= hi {
		return nil
	}
	inner := ztoc.Range{Start: lo * BlockSize, End: min(hi*BlockSize, b.file.ref.Size)}
	for _, miss := range b.Missing(inner) {
		for at := miss.Start; at < miss.End; at += writeChunk {
			part := ztoc.Range{Start: at, End: min(at+writeChunk, miss.End)}
			err := b.writeBlocks(p[part.Start-off:part.End-off], part)
			if err == errReplaced {
				return b.writeAnew(p, off)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// writeAnew is WriteAt to an empty file, which takes the place of a sealed one.
func (b *Blob) writeAnew(p []byte, off int64) error {
	if err := b.file.replace(); err != nil {
		return err
	}
	return b.WriteAt(p, off)
}

// writeBlocks writes and marks one chunk: whole blocks that were absent a moment ago.
func (b *Blob) writeBlocks(p []byte, r ztoc.Range) error {
	f, s := b.file, b.file.s
	if s.diskFull.active() {
		return ErrNoSpace
	}
	charge := (r.Len() + BlockSize - 1) / BlockSize * BlockSize
	if !s.fs.Holes {
		charge = 0 // charged when the file was made
	}
	s.slots <- struct{}{} // held for one pwrite, and for an eviction if the quota asks for one
	defer func() { <-s.slots }()
	if err := s.charge(charge); err != nil {
		if !b.reserved() {
			return err
		}
		s.used().Add(charge) // files that were written after the reservation have taken its room
	}
	if !b.enter() {
		s.used().Add(-charge)
		return ErrClosed
	}
	defer b.exit()
	var buf [4]uint64
	var fresh int64
	var werr error
	held := false
	err := f.access(func() {
		lo, hi := f.table.inner(r)
		snap := f.table.snapshot(buf[:0], lo, hi)
		if held = seized(snap); held {
			return
		}
		if werr = f.write(p, r.Start); werr == nil {
			f.sums.set(p, r.Start)
			fresh = f.table.mark(snap, lo, hi)
		}
	})
	// Blocks that another writer marked first were charged by it.
	s.used().Add(min(0, fresh*BlockSize-charge))
	switch {
	case err != nil:
		return err
	case held:
		f.releaseSeized()
	case werr != nil:
		return s.spaceError(werr)
	}
	f.touch()
	return nil
}

// releaseSeized releases words that an evictor left seized when it was killed. If the lock is taken, one is at work.
func (f *file) releaseSeized() {
	if !f.s.lock.try() {
		return
	}
	defer f.s.lock.unlock()
	guard(func() { f.table.release(0, int64(len(f.table.words))) }) //nolint:errcheck // nothing to release where nothing can be read
}

// Drop forgets the blocks that r touches, because they were found to be wrong. They are written again by the
// next WriteAt.
func (b *Blob) Drop(r ztoc.Range) {
	r = b.clip(r)
	if r.Empty() || !b.enter() {
		return
	}
	defer b.exit()
	b.file.drops.Add(1)
	lo, hi := b.file.table.outer(r)
	b.file.access(func() { b.file.table.drop(lo, hi) }) //nolint:errcheck // what cannot be read counts as absent
}

// Drops counts how often this process has found blocks to be wrong, as opposed to evicted.
func (b *Blob) Drops() int64 { return b.file.drops.Load() }

// Verify hashes a complete blob: nil when it matches its digest, ErrCorrupt when it does not, ErrAbsent when
// it is not complete. It changes nothing: dropping is the caller's decision. A blob with an identity digest is only
// read, which checks its blocks.
func (b *Blob) Verify(ctx context.Context) error {
	h := sha256.New()
	buf := make([]byte, 1<<20)
	for off := int64(0); off < b.file.ref.Size; {
		if err := ctx.Err(); err != nil {
			return err
		}
		n := min(int64(len(buf)), b.file.ref.Size-off)
		if err := b.ReadAt(buf[:n], off); err != nil {
			return err
		}
		h.Write(buf[:n])
		off += n
	}
	if got := ztoc.DigestFromSum([sha256.Size]byte(h.Sum(nil))); got != b.file.ref.Digest && !b.file.ref.Digest.IsIdentity() {
		return fmt.Errorf("%w: blob %s in %s hashes to %s", ErrCorrupt, b.file.ref.Digest, b.file.s.dir, got)
	}
	return nil
}

// Close releases the handle. The blob may be evicted like any other once no process has it open.
func (b *Blob) Close() error {
	if b.closed.Swap(true) {
		return nil
	}
	f := b.file
	f.s.mu.Lock()
	f.refs--
	last := f.refs == 0
	if last && f.s.open[f.name] == f {
		delete(f.s.open, f.name)
	}
	f.s.mu.Unlock()
	if !last {
		return nil
	}
	err := f.unmap() // waits for those who are using it
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	f.s.unmapUsage()
	return err
}
