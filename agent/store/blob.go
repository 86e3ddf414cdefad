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

	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// MaxBlob is the size of the largest blob that the store accepts, in bytes. Its presence table takes 64 MiB.
	MaxBlob = 1 << 40

	mapAlign   = 64 << 10 // the largest page size in use, so that a store can be read by any kernel
	mapHeader  = 4 << 10
	blobMagic  = "MUSTERB\x01"
	handOffset = 48 // header offset of the position where the next eviction starts
	markOffset = 56 // header offset of the modification time that markUnmodified set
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
	tail  *os.File // holds the header and presence table; the same as f unless the blob is plain
	used  atomic.Int64
	refs  int // guarded by s.mu
	mu    sync.RWMutex
	m     []byte // mapped header and presence table; nil after the last handle is closed; guarded by mu
	table presence
	sums  checksums

	writing    sync.Mutex // held during a pwrite
	drops      atomic.Int64
	isOptional atomic.Bool // see SetOptional
	held       atomic.Pointer[heldSpace]
}

// Blob opens the cached part of a blob, and creates an empty blob if there is none. It returns ErrNoSpace if even that
// does not fit.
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
		s.writing.Start()
		defer s.writing.Stop()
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

// acquireMapping keeps the mapping valid until releaseMapping. It returns false if the handle or the file is closed.
func (b *Blob) acquireMapping() bool {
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

func (b *Blob) releaseMapping() { b.file.mu.RUnlock() }

// Ref is the blob's digest and size.
func (b *Blob) Ref() ztoc.BlobRef { return b.file.ref }

// whole is the range of the whole blob.
func (b *Blob) whole() ztoc.Range { return ztoc.Range{End: b.file.ref.Size} }

// clip limits r to the bounds of the blob.
func (b *Blob) clip(r ztoc.Range) ztoc.Range {
	return b.whole().Intersect(r)
}

// Missing returns the ranges that must be fetched before ReadAt can read r, or nil if all of r is cached. They are
// sorted, merged, and aligned to blocks or to the end of the blob.
func (b *Blob) Missing(r ztoc.Range) []ztoc.Range {
	r = b.clip(r)
	if r.Empty() {
		return nil
	}
	all := []ztoc.Range{r.Widen(BlockSize, b.file.ref.Size)}
	if !b.acquireMapping() {
		return all
	}
	defer b.releaseMapping()
	var out []ztoc.Range
	if b.file.access(func() { out = b.file.table.missing(r) }) != nil {
		return all
	}
	return out
}

// Complete reports whether every block is present. It does not check their content; Verify does.
func (b *Blob) Complete() bool { return len(b.Missing(b.whole())) == 0 }

// Present returns the number of cached bytes.
func (b *Blob) Present() int64 {
	n := b.file.ref.Size
	for _, r := range b.Missing(b.whole()) {
		n -= r.Len()
	}
	return n
}

// ReadAt fills p from offset off. It returns ErrAbsent unless the whole range is present throughout the read. The data
// may have been corrupted since it was stored, so the caller must verify it.
func (b *Blob) ReadAt(p []byte, off int64) error {
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	if off < 0 || r.End > b.file.ref.Size || r.End < off {
		return fmt.Errorf("blob %s: read of %v beyond its size %d", b.file.ref.Digest, r, b.file.ref.Size)
	}
	if len(p) == 0 {
		return nil
	}
	if !b.acquireMapping() {
		return ErrClosed
	}
	defer b.releaseMapping()
	var buf [40]uint64 // enough presence words for a read of a little over 4 MiB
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

// WriteAt stores the absent blocks that p, at offset off, covers completely. It skips present blocks, so that corrupt
// data cannot replace good data; call Drop first to overwrite them. After ErrNoSpace, part of p may have been stored. A
// write that races with an eviction may be lost without an error.
func (b *Blob) WriteAt(p []byte, off int64) error {
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	if off < 0 || r.End > b.file.ref.Size || r.End < off {
		return fmt.Errorf("blob %s: write of %v beyond its size %d", b.file.ref.Digest, r, b.file.ref.Size)
	}
	lo, hi := presence{size: b.file.ref.Size}.inner(r)
	if lo >= hi {
		return nil
	}
	b.file.s.writing.Start()
	defer b.file.s.writing.Stop()
	if delay := seam.Get(b.file.s); delay != nil {
		delay(len(p))
	}
	inner := ztoc.Range{Start: lo * BlockSize, End: min(hi*BlockSize, b.file.ref.Size)}
	for _, miss := range b.Missing(inner) {
		for at := miss.Start; at < miss.End; at += writeChunk {
			part := ztoc.Range{Start: at, End: min(at+writeChunk, miss.End)}
			err := b.writeBlocks(p[part.Start-off:part.End-off], part)
			if err == errReplaced {
				return b.replaceAndWrite(p, off)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// replaceAndWrite replaces a sealed file with an empty one and repeats the write.
func (b *Blob) replaceAndWrite(p []byte, off int64) error {
	if err := b.file.replace(); err != nil {
		return err
	}
	return b.WriteAt(p, off)
}

// writeBlocks writes one chunk of whole blocks, which the caller found absent, and marks them present.
func (b *Blob) writeBlocks(p []byte, r ztoc.Range) error {
	f, s := b.file, b.file.s
	if err := s.checkDiskBackoff(); err != nil {
		return err
	}
	s.trimIfDue()
	charge := (r.Len() + BlockSize - 1) / BlockSize * BlockSize
	isUnlinked := b.isUnlinked()
	if !s.fs.Holes || isUnlinked {
		charge = 0 // its blocks are allocated already, or do not count
	}
	mayShrink := func() bool { return s.isExpendable(f.ref) || !b.reserved() }
	if isUnlinked && mayShrink() {
		s.limitUnlinked()
	}
	s.slots <- struct{}{} // held for one pwrite, and for any eviction that it requires
	defer func() { <-s.slots }()
	if err := s.charge(charge); err != nil {
		if !b.reserved() {
			return err
		}
		s.used().Add(charge) // files that were written after the reservation have taken its room
	}
	if !b.acquireMapping() {
		s.used().Add(-charge)
		return ErrClosed
	}
	defer b.releaseMapping()
	var buf [4]uint64
	var fresh int64
	var werr error
	held := false
	err := f.access(func() {
		lo, hi := f.table.inner(r)
		snap := f.table.snapshot(buf[:0], lo, hi)
		if held = anyLocked(snap); held {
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
		f.clearStaleLocks()
	case werr != nil:
		return s.spaceError(werr)
	}
	f.touch()
	return nil
}

// clearStaleLocks unlocks presence words that a killed evictor left locked. It does nothing while the store's lock is
// held, because an evictor may then still be running.
func (f *file) clearStaleLocks() {
	if !f.s.lock.try() {
		return
	}
	defer f.s.lock.unlock()
	// Ignore the error: if the block table cannot be read, there is no way to unlock it.
	catchFault(func() { f.table.unlockWords(0, int64(len(f.table.words))) })
}

// Drop marks the blocks that overlap r as absent, after the caller found them corrupt. The next WriteAt rewrites them.
func (b *Blob) Drop(r ztoc.Range) {
	r = b.clip(r)
	if r.Empty() || !b.acquireMapping() {
		return
	}
	defer b.releaseMapping()
	b.file.drops.Add(1)
	lo, hi := b.file.table.outer(r)
	// Ignore the error: if the block table cannot be read, its blocks already count as absent.
	b.file.access(func() { b.file.table.drop(lo, hi) })
}

// Drops returns how often this process has dropped corrupt blocks. Evictions are not counted.
func (b *Blob) Drops() int64 { return b.file.drops.Load() }

// Verify hashes the blob. It returns ErrCorrupt on a digest mismatch, and ErrAbsent if the blob is incomplete. It
// changes nothing: dropping is the caller's decision. A blob with an identity digest is only read, which checks its
// blocks.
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
	err := f.unmap() // waits for calls that are using the mapping
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	f.s.unmapUsage()
	return err
}
