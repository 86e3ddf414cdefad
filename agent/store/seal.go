package store

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"hash"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// A small file is not synced to disk, and its readers trust it. Its seal detects power loss and later damage: an
// extended attribute with the file's size, the checksum of its content, and the boot in which it was last verified.
//
//	byte 0   1
//	byte 1   first 16 bytes of the SHA-256 of the boot ID
//	byte 17  size, little endian
//	byte 25  CRC-32C of the content, little endian
const (
	sealAttr = "user.muster.seal"
	sealLen  = 29

	maxVerified = 4096 // files that a process remembers as verified
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// newSum returns the hash that seals use.
func newSum() hash.Hash32 { return crc32.New(castagnoli) }

func seal(boot string, size int64, sum uint32) []byte {
	h := sha256.Sum256([]byte(boot))
	b := append([]byte{1}, h[:16]...)
	b = binary.LittleEndian.AppendUint64(b, uint64(size))
	return binary.LittleEndian.AppendUint32(b, sum)
}

// setSeal seals f. Without extended attributes, as on tmpfs before Linux 6.6, the seal goes into a file of its own.
// That is named by the inode, so that it follows renames and links, and is evicted like any other file.
func (s *Store) setSeal(f *os.File, b []byte) {
	if unix.Fsetxattr(int(f.Fd()), sealAttr, b, 0) == unix.EOPNOTSUPP {
		path := s.sealPath(f)
		_ = os.Mkdir(filepath.Dir(path), 0o700)
		if os.WriteFile(path, b, 0o600) == nil {
			s.used().Add(BlockSize)
		}
	}
}

func (s *Store) sealPath(f *os.File) string {
	v, _ := versionOf(f)
	return s.path(filesDir, string(kindSeal), strconv.FormatUint(v.ino, 10))
}

// sealOf returns the seal of f, or nil if it has none or the seal has a newer format.
func (s *Store) sealOf(f *os.File) []byte {
	b := make([]byte, sealLen+1)
	n, err := unix.Fgetxattr(int(f.Fd()), sealAttr, b)
	if err == unix.EOPNOTSUPP {
		path, now := s.sealPath(f), time.Now()
		_ = os.Chtimes(path, now, now)
		b, err = os.ReadFile(path)
		n = len(b)
	}
	if err != nil || n != sealLen || b[0] != 1 {
		return nil
	}
	return b[:n]
}

// errChecksum means that a file's size or content differs from its seal.
var errChecksum = errors.New("it does not match its checksum")

// A fileVersion changes whenever a file is written to, replaced or touched.
type fileVersion struct {
	ino                uint64
	size, mtime, ctime int64
}

func versionOf(f *os.File) (fileVersion, error) {
	var st unix.Stat_t
	err := unix.Fstat(int(f.Fd()), &st)
	return fileVersion{st.Ino, st.Size, st.Mtim.Nano(), st.Ctim.Nano()}, os.NewSyscallError("fstat", err)
}

// verifiedFiles saves a process from reading a file again that it opens several times in a row.
type verifiedFiles struct {
	mu  sync.Mutex
	set map[fileVersion]bool
}

func (v *verifiedFiles) has(f fileVersion) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.set[f]
}

func (v *verifiedFiles) add(f fileVersion) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.set == nil || len(v.set) >= maxVerified {
		v.set = map[fileVersion]bool{}
	}
	v.set[f] = true
}

// verify checks f against its seal. A damaged file is removed, even if it is in use, and reported as fs.ErrNotExist.
func (s *Store) verify(f *os.File, kind Kind) error {
	if err := s.checkSeal(f, kind); err != nil {
		s.discard(f, err)
		return &fs.PathError{Op: "open", Path: f.Name(), Err: fs.ErrNotExist}
	}
	return nil
}

func (s *Store) discard(f *os.File, cause error) {
	s.log.Warn("muster: removing a damaged file from the cache", "path", f.Name(), "cause", cause)
	s.unlinkOpen(f)
}

func (s *Store) checkSeal(f *os.File, kind Kind) error {
	sealed := s.sealOf(f)
	if sealed == nil {
		return nil
	}
	size, sum := int64(binary.LittleEndian.Uint64(sealed[17:])), binary.LittleEndian.Uint32(sealed[25:])
	version, err := versionOf(f)
	if err != nil {
		return err
	}
	if version.size != size {
		return errChecksum
	}
	current := seal(s.self.Boot, size, sum)
	thisBoot := string(current) == string(sealed)
	// Warm files are checked only once per boot: they are large, startup waits for them, and their readers verify each piece.
	if thisBoot && (kind == KindWarm || s.verified.has(version)) {
		return nil
	}
	h, buf := newSum(), make([]byte, min(size+1, writeChunk))
	if _, err := io.CopyBuffer(h, io.NewSectionReader(f, 0, size), buf); err != nil {
		return err
	}
	if h.Sum32() != sum {
		return errChecksum
	}
	s.verified.add(version)
	if !thisBoot && kind != KindBacking { // resealing a copy would change its ctime and invalidate its stamp
		s.setSeal(f, current)
	}
	return nil
}
