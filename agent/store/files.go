package store

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"math"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

// A Kind is a category of small files. Each kind has its own directory and key space.
type Kind string

// The kinds of small files.
const (
	KindZtoc     Kind = "ztoc"     // layer index, keyed by the layer's digest and whatever else distinguishes its indexes
	KindTable    Kind = "table"    // file system metadata of an image
	KindManifest Kind = "manifest" // manifest or config, by its digest
	KindProfile  Kind = "profile"  // start-up profile of an image
	KindWarm     Kind = "warm"     // data that was decompressed ahead of use
	KindRef      Kind = "ref"      // result of resolving a reference
	KindBacking  Kind = "backing"  // decompressed copy of a large file of an image, the first to be evicted

	kindStamp Kind = "stamp" // the verified version of the copy with the same key
	kindSeal  Kind = "seal"  // checksum record, keyed by the file's inode number; see setSeal
)

var kinds = []Kind{KindZtoc, KindTable, KindManifest, KindProfile, KindWarm, KindRef, KindBacking, kindStamp}

// ErrKey means that a kind or key cannot name a file of the store.
var ErrKey = errors.New("not a valid key")

// Key turns any text, such as a reference, into a valid key: its SHA-256 in hexadecimal.
func Key(text string) string { return ztoc.DigestOf([]byte(text)).Hex() }

// checkKey accepts up to 200 characters of the kind used in digests, numbers and simple names. A valid key cannot
// escape its directory.
func checkKey(key string) error {
	if key == "" || len(key) > 200 || key[0] == '.' {
		return fmt.Errorf("%w: %.220q", ErrKey, key)
	}
	for _, c := range []byte(key) {
		switch {
		case c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', c >= '0' && c <= '9', strings.IndexByte("._:@=+,-", c) >= 0:
		default:
			return fmt.Errorf("%w: %.220q (use store.Key for free text)", ErrKey, key)
		}
	}
	return nil
}

// filePath validates kind and key, and returns the file's path.
func (s *Store) filePath(kind Kind, key string) (string, error) {
	if err := checkKey(key); err != nil {
		return "", err
	}
	for _, k := range kinds {
		if k == kind {
			return s.path(filesDir, string(kind), key), nil
		}
	}
	return "", fmt.Errorf("%w: kind %q", ErrKey, kind)
}

// PutBytes is like Put for a byte slice. It skips the write if the file already has this content, because any write may
// block while the file system commits earlier ones.
func (s *Store) PutBytes(kind Kind, key string, b []byte) error {
	s.writing.Start()
	defer s.writing.Stop()
	if f, err := s.Get(kind, key); err == nil {
		defer f.Close()
		if st, err := f.Stat(); err == nil && st.Size() == int64(len(b)) {
			if there, err := io.ReadAll(f); err == nil && bytes.Equal(there, b) {
				return nil
			}
		}
	}
	return s.Put(kind, key, func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	})
}

// Put writes a small file atomically, by renaming a temporary file. It replaces an existing file, whose current readers
// keep the old content. It returns an error from write unchanged, and ErrNoSpace if the file does not fit.
func (s *Store) Put(kind Kind, key string, write func(io.Writer) error) error {
	path, err := s.filePath(kind, key)
	if err != nil {
		return err
	}
	if err := s.checkDiskBackoff(); err != nil {
		return err
	}
	err = s.retryIfFull(func() error { return os.Mkdir(s.path(filesDir, string(kind)), 0o700) })
	if err != nil && !errors.Is(err, os.ErrExist) {
		return s.spaceError(err)
	}
	if kind == KindWarm { // only an optimization, so it may use half of the available space
		defer s.trimIfDue()
		limit := s.Room() / 2
		if s.sharesDisk {
			limit = min(limit, s.roomForCopies(sum(s.lockedSpace(nil))))
		}
		return s.putFile(path, kind, "", limit, write)
	}
	return s.putFile(path, kind, "", math.MaxInt64, write)
}

func (s *Store) putFile(path string, kind Kind, inventoryLine string, limit int64, write func(io.Writer) error) error {
	var tempPrefix string
	if kind == KindWarm {
		tempPrefix = warmTemp
	}
	var t *temp
	err := s.retryIfFull(func() (err error) {
		t, err = s.newNamedTemp(tempPrefix)
		return err
	})
	if err != nil {
		return s.spaceError(err)
	}
	defer t.discard()
	w := &chargedWriter{s: s, f: t.f, sum: newSum(), limit: limit, optional: kind == KindWarm || kind == KindBacking}
	err = write(w)
	if kind == KindWarm && !stillAtPath(t.f) { // evicted meanwhile; the evictor has corrected the counter
		return fmt.Errorf("%w: %s", ErrNoSpace, s.dir)
	}
	if err = cmp.Or(w.err, err); err != nil { // write may have overlooked or wrapped w.err
		s.used().Add(-w.charged)
		return err
	}
	s.setSeal(t.f, seal(s.self.Boot, w.written, w.sum.Sum32()))
	setTimes(t.f, time.Now().UnixNano()) // finer than the kernel's clock, so that an immediate write changes it
	var st, old unix.Stat_t
	unix.Fstat(int(t.f.Fd()), &st) // cannot fail on an open file
	if unix.Lstat(path, &old) != nil {
		old.Blocks = 0
	}
	rename := func() error { return t.rename(path) }
	if err := s.retryIfFull(func() error { return s.inventory.change(path, inventoryLine, rename) }); err != nil {
		s.used().Add(-w.charged)
		return s.spaceError(err)
	}
	s.used().Add((st.Blocks-old.Blocks)*512 - w.charged)
	return nil
}

// A chargedWriter charges data to the quota before writing it.
type chargedWriter struct {
	s       *Store
	f       *os.File
	sum     hash.Hash32
	limit   int64
	charged int64
	written int64
	err     error

	optional bool // others may fill the disk while it is written, and it then gives way
}

func (w *chargedWriter) Write(p []byte) (n int, err error) {
	givesWay := w.optional && isOnLastSpace(w.f)
	if givesWay || w.written+int64(len(p)) > w.limit {
		w.err = fmt.Errorf("%w: %s", ErrNoSpace, w.s.dir)
	}
	for n < len(p) && w.err == nil {
		part := p[n:min(len(p), n+writeChunk)]
		if need := w.written + int64(len(part)) - w.charged; need > 0 {
			need = (need + BlockSize - 1) / BlockSize * BlockSize
			if w.err = w.s.charge(need); w.err != nil {
				break
			}
			w.charged += need
		}
		var k int
		err = w.s.retryIfFull(func() error {
			more, err := w.f.Write(part[k:])
			k += more
			return err
		})
		w.sum.Write(part[:k])
		n += k
		w.written += int64(k)
		if err != nil {
			w.err = w.s.spaceError(err)
		}
	}
	return n, w.err
}

// Get opens a small file for reading, and verifies it. It returns fs.ErrNotExist if the file is missing or damaged. The
// file is not evicted while it is open or mapped, except that a warm file may be truncated.
func (s *Store) Get(kind Kind, key string) (*os.File, error) {
	f, err := s.openSmall(kind, key)
	if err != nil {
		return nil, err
	}
	_ = waitFlock(f, unix.LOCK_SH) // without it, the file may be evicted and stays readable
	touchFile(f)
	if err := s.verify(f, kind); err != nil {
		f.Close()
		return nil, err
	}
	if kind.isMapped() {
		s.uses.add(f)
		s.markLocked(item{kind: kind, key: key})
	}
	return f, nil
}

func (s *Store) openSmall(kind Kind, key string) (*os.File, error) {
	path, err := s.filePath(kind, key)
	if err != nil {
		return nil, err
	}
	return os.OpenFile(path, os.O_RDONLY|unix.O_NOFOLLOW, 0)
}

// touchFile records the time of last use, at most once a second.
func touchFile(f *os.File) {
	if st, err := f.Stat(); err == nil && time.Since(st.ModTime()) > time.Second {
		setTimes(f, time.Now().UnixNano())
	}
}

// Rename changes the key of a small file. It does nothing if to exists, and returns fs.ErrNotExist if from does not.
func (s *Store) Rename(kind Kind, from, to string) error {
	old, err := s.filePath(kind, from)
	if err != nil {
		return err
	}
	path, err := s.filePath(kind, to)
	if err != nil || old == path {
		return err
	}
	if err := hostpath.RenameNew(old, path); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if kind.isMapped() {
		s.markLocked(item{kind: kind, key: to})
	}
	return nil
}

// Link adds a second key to a small file. It does nothing if to exists, and returns fs.ErrNotExist if from does not.
// The file then counts twice against the quota.
func (s *Store) Link(kind Kind, from, to string) error {
	old, err := s.filePath(kind, from)
	if err != nil {
		return err
	}
	path, err := s.filePath(kind, to)
	if err != nil || old == path {
		return err
	}
	f, err := s.Get(kind, from)
	if err != nil {
		return err
	}
	defer f.Close()
	if there, err := s.Get(kind, to); err == nil {
		return there.Close()
	}
	if err := os.Link(old, path); err != nil {
		if errors.Is(err, fs.ErrExist) {
			return nil
		}
		return err
	}
	var st unix.Stat_t
	if unix.Lstat(path, &st) == nil {
		s.used().Add(st.Blocks * 512)
	}
	return nil
}

// Delete removes a small file. A missing file is not an error.
func (s *Store) Delete(kind Kind, key string) error {
	path, err := s.filePath(kind, key)
	if err != nil {
		return err
	}
	_, err = s.removeCounted(path)
	return err
}

func (s *Store) unlink(path string) error {
	return s.inventory.change(path, "", func() error { return os.Remove(path) })
}

// removeCounted removes a file and subtracts its blocks from the usage counter.
func (s *Store) removeCounted(path string) (freed int64, err error) {
	var st unix.Stat_t
	if err := unix.Lstat(path, &st); err != nil {
		if err == unix.ENOENT {
			return 0, nil
		}
		return 0, fmt.Errorf("%s: %w", path, err)
	}
	if err := s.unlink(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return 0, err
	}
	s.used().Add(-st.Blocks * 512)
	return st.Blocks * 512, nil
}

// Has reports whether a small file exists. Unlike Get, it neither verifies the file nor counts as a use.
func (s *Store) Has(kind Kind, key string) bool {
	path, err := s.filePath(kind, key)
	if err == nil {
		_, err = os.Lstat(path)
	}
	return err == nil
}
