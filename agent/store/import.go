package store

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"io"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// importChunk is large because parallel file systems prefer few large reads.
const importChunk = 4 << 20

// Import reads a blob whose digest is not known yet, stores it and returns the digest. Lack of space is not an
// error: what does not fit is absent afterwards.
//
// The data is written under a random digest, so that the quota and eviction apply to it, and then renamed.
func (s *Store) Import(r io.Reader, size int64) (ztoc.Digest, error) {
	if size <= s.Quota() {
		b, err := s.Blob(ztoc.BlobRef{Digest: ztoc.DigestOf([]byte(rand.Text())), Size: size})
		if err == nil {
			defer b.discard()
			d, err := hashAndWrite(r, size, b.WriteAt)
			if err == nil {
				err = b.moveTo(ztoc.BlobRef{Digest: d, Size: size})
			}
			return d, unlessFull(err)
		}
		if !errors.Is(err, ErrNoSpace) {
			return "", err
		}
	}
	return hashAndWrite(r, size, func([]byte, int64) error { return nil })
}

func unlessFull(err error) error {
	if errors.Is(err, ErrNoSpace) {
		return nil
	}
	return err
}

// hashAndWrite hashes each chunk while it writes that chunk and reads the next.
func hashAndWrite(r io.Reader, size int64, write func([]byte, int64) error) (ztoc.Digest, error) {
	chunks, digest := make(chan []byte), make(chan ztoc.Digest)
	go func() {
		h := sha256.New()
		for chunk := range chunks {
			h.Write(chunk)
		}
		digest <- ztoc.DigestFromSum([sha256.Size]byte(h.Sum(nil)))
	}()
	buf, other := make([]byte, min(size, importChunk)), make([]byte, min(size, importChunk))
	var err error
	for off := int64(0); off < size && err == nil; off += importChunk {
		chunk := buf[:min(importChunk, size-off)]
		if _, err = io.ReadFull(r, chunk); err == nil {
			chunks <- chunk // unbuffered: the other buffer has been hashed now
			err = unlessFull(write(chunk, off))
		}
		buf, other = other, buf
	}
	close(chunks)
	return <-digest, err
}

// moveTo renames b to ref. If ref already has a file, other processes may have it open, so moveTo copies the missing
// ranges into that file instead.
func (b *Blob) moveTo(ref ztoc.BlobRef) error {
	s := b.file.s
	if _, err := b.file.f.WriteAt(header(ref), mapOffset(ref.Size)); err != nil {
		return s.spaceError(err)
	}
	from, to := s.path(blobsDir, b.file.name), s.path(blobsDir, blobName(ref))
	rename := func() error { return unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE) }
	if err := s.inventory.change(to, blobLine(ref), rename); err == nil {
		return nil
	}
	target, err := s.Blob(ref)
	if err != nil {
		return err
	}
	defer target.Close()
	buf := make([]byte, min(ref.Size, importChunk))
	for _, r := range target.Missing(target.whole()) {
		for off := r.Start; off < r.End && err == nil; off += importChunk {
			if chunk := buf[:min(importChunk, r.End-off)]; b.ReadAt(chunk, off) == nil {
				err = target.WriteAt(chunk, off)
			}
		}
	}
	return err
}

// discard closes a provisional blob and removes it, unless it was renamed.
func (b *Blob) discard() {
	s := b.file.s
	if err := s.unlink(s.path(blobsDir, b.file.name)); err == nil {
		s.used().Add(-b.Present() - mapLen(b.file.ref))
	}
	b.Close()
}
