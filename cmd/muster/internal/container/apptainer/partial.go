package apptainer

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// partialTTL is how long an unfinished download is kept after its last write.
	partialTTL = 7 * 24 * time.Hour
	// maxUnlogged is how many bytes may be written to a Partial before their ranges are appended to its log.
	maxUnlogged = 32 << 20
	// copyChunk is large because parallel file systems prefer few large writes.
	copyChunk = 4 << 20
	// recordSize is the size of one range in the log.
	recordSize = 16
	// maxLog bounds how much of a log is read.
	maxLog = 16 << 20
)

var copyBuffers = sync.Pool{New: func() any { return new([copyChunk]byte) }}

// A Partial is an unfinished download of a blob into the cache. Ranges may arrive in any order, and a later job can resume the download.
// Images that share a layer get separate Partials, so that each Partial has one writer: the process that holds the image's lock.
//
// A Partial's directory has two files. "data" is a sparse file that becomes the blob. "ranges" is a log of the byte ranges
// written to "data": a start and an end for each range, as big-endian 64-bit numbers.
//
// The data is not verified until Commit, so readers must verify it like data from a registry. A Partial is safe for concurrent use.
type Partial struct {
	dir  string
	ref  ztoc.BlobRef
	data *os.File
	log  *os.File

	mu       sync.Mutex
	closed   bool
	present  []ztoc.Range // sorted and disjoint
	unlogged []ztoc.Range
}

func (c Cache) partialsDir() string { return filepath.Join(c.workDir(), "layers") }

// BlobPath returns the path of a complete blob in the cache.
func (c Cache) BlobPath(d ztoc.Digest) string { return filepath.Join(c.Blobs(), d.Hex()) }

// completePaths lists the paths at which a complete blob may be stored. The list includes a SIF path, because the single layer of an
// oras:// image is stored as that image's SIF.
func (c Cache) completePaths(d ztoc.Digest) []string {
	return []string{c.BlobPath(d), c.Downloaded(d).Path()}
}

// HasBlob reports whether the cache has the complete blob. It checks the file's size, because some programs download directly to the final
// path, so an existing file may be incomplete.
func (c Cache) HasBlob(ref ztoc.BlobRef) bool {
	return slices.ContainsFunc(c.completePaths(ref.Digest), func(file string) bool {
		info, err := os.Stat(file)
		// Retry without the NFS client's cache, which may still list the file as missing.
		if err != nil {
			info, err = freshStat(file)
		}
		return err == nil && info.Size() == ref.Size
	})
}

// A BlobPart is an open file that holds some ranges of a blob, at the same offsets as in the blob.
type BlobPart struct {
	File    *os.File
	Present []ztoc.Range // sorted and disjoint
}

// OpenBlob opens the cached files of the blob with digest d, including all unfinished downloads. Even the file at the blob's final path
// may be truncated. The caller must close the files.
func (c Cache) OpenBlob(d ztoc.Digest) (parts []BlobPart) {
	for _, file := range c.completePaths(d) {
		f, err := os.Open(file)
		if err != nil {
			continue
		}
		size, _ := f.Seek(0, io.SeekEnd)
		if size > 0 {
			parts = append(parts, BlobPart{f, []ztoc.Range{{End: size}}})
			break
		}
		_ = f.Close()
	}
	writers, _ := os.ReadDir(filepath.Join(c.partialsDir(), d.Hex()))
	for _, writer := range writers {
		dir := filepath.Join(c.partialsDir(), d.Hex(), writer.Name())
		// Read the log before opening the data, so that the file has every range that the log lists.
		present := readLog(dir)
		if f, err := freshOpen(filepath.Join(dir, "data")); err == nil {
			parts = append(parts, BlobPart{f, present})
		}
	}
	return parts
}

// HasRange reports whether one of the files that OpenBlob returns for d contains all of the range r.
func (c Cache) HasRange(d ztoc.Digest, r ztoc.Range) (found bool) {
	// Refresh the file system's lookup cache, which may still list these paths as missing. OpenBlob does not do this itself, because that
	// would add a request to the file server before every fetch.
	hostpath.Refresh(c.BlobPath(d))
	hostpath.Refresh(filepath.Join(c.partialsDir(), d.Hex()))
	for _, part := range c.OpenBlob(d) {
		found = found || slices.ContainsFunc(part.Present, func(p ztoc.Range) bool { return p.Contains(r) })
		_ = part.File.Close()
	}
	return found
}

func readLog(dir string) []ztoc.Range {
	f, err := freshOpen(filepath.Join(dir, "ranges"))
	if err != nil {
		return nil
	}
	defer f.Close()
	// Ignore a read error and use the records read so far, because a truncated log is still valid.
	log, _ := io.ReadAll(io.LimitReader(f, maxLog))
	return decodeLog(log)
}

// decodeLog returns the union of the ranges in a log. It skips invalid records, such as the zeros that a crash may leave.
func decodeLog(log []byte) []ztoc.Range {
	var ranges []ztoc.Range
	for ; len(log) >= recordSize; log = log[recordSize:] {
		r := ztoc.Range{Start: int64(binary.BigEndian.Uint64(log)), End: int64(binary.BigEndian.Uint64(log[8:]))}
		if r.Start >= 0 && !r.Empty() {
			ranges = append(ranges, r)
		}
	}
	return interval.Union(ranges)
}

// ResumeBlob resumes or starts the download of one of the entry's blobs. If e.Names is not empty, the caller must hold the entry's lock. An
// entry without names cannot be locked, so it always gets a new download. ResumeBlob fails if the cache was cleaned after this process
// opened the cache.
func (e Entry) ResumeBlob(ref ztoc.BlobRef) (_ *Partial, err error) {
	writer := rand.Text()
	if len(e.Names) > 0 {
		writer = filepath.Base(e.Names[0])
	}
	p := &Partial{dir: filepath.Join(e.Cache.partialsDir(), ref.Digest.Hex(), writer), ref: ref}
	for _, dir := range []string{e.Cache.partialsDir(), filepath.Dir(p.dir), p.dir} {
		// The directory usually exists already. After other errors, opening the log fails below.
		if err := os.Mkdir(dir, 0o700); IsFull(err) {
			return nil, err
		}
	}
	logFlags := os.O_WRONLY | os.O_CREATE | os.O_APPEND
	// If the data file is gone, discard its log. A job that was killed after Commit may have left the log behind.
	if _, err := freshStat(p.dataPath()); errors.Is(err, fs.ErrNotExist) {
		logFlags |= os.O_TRUNC
	}
	p.log, err = os.OpenFile(filepath.Join(p.dir, "ranges"), logFlags, 0o600)
	if err != nil {
		return nil, err
	}
	p.data, err = os.OpenFile(p.dataPath(), os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, errors.Join(err, p.log.Close())
	}
	p.present = readLog(p.dir)
	return p, nil
}

func (p *Partial) dataPath() string { return filepath.Join(p.dir, "data") }

// isCurrent reports whether p's open data file is still at dataPath. Another job may have taken over the image's lock, finished the
// download and moved the file.
func (p *Partial) isCurrent() bool {
	mine, _ := p.data.Stat()
	named, _ := os.Stat(p.dataPath())
	return os.SameFile(mine, named)
}

// Missing returns the number of bytes that p still needs to complete the blob.
func (p *Partial) Missing() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	missing := p.ref.Size
	for _, r := range p.present {
		missing -= r.Len()
	}
	return max(missing, 0)
}

// A Source provides some ranges of a blob. A blob in muster's cache is one example.
type Source interface {
	Missing(ztoc.Range) []ztoc.Range
	ReadAt(p []byte, off int64) error
}

// Fill copies the ranges that src has and p lacks. It returns early if stop reports true.
func (p *Partial) Fill(src Source, stop func() bool) error {
	whole := ztoc.Range{End: p.ref.Size}
	_, available := interval.Split([]ztoc.Range{whole}, src.Missing(whole))
	p.mu.Lock()
	_, wanted := interval.Split(available, p.present)
	p.mu.Unlock()
	scratch := copyBuffers.Get().(*[copyChunk]byte)
	defer copyBuffers.Put(scratch)
	for _, r := range wanted {
		for off := r.Start; off < r.End && !stop(); off += copyChunk {
			buf := scratch[:min(copyChunk, r.End-off)]
			if src.ReadAt(buf, off) != nil { // Skip data that has been evicted from the source.
				continue
			}
			if err := p.write(buf, off, false); err != nil {
				return err
			}
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.flush()
}

// write stores b at offset off. Ranges that were written earlier are skipped, unless the parameter "correct" is true and their content
// differs from b.
func (p *Partial) write(b []byte, off int64, correct bool) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || !p.isCurrent() {
		return fs.ErrClosed
	}
	present, missing := interval.Split([]ztoc.Range{{Start: off, End: off + int64(len(b))}}, p.present)
	for _, r := range present {
		if correct && !p.contains(b[r.Start-off:r.End-off], r.Start) {
			missing = append(missing, r)
		}
	}
	for _, r := range missing {
		if _, err := p.data.WriteAt(b[r.Start-off:r.End-off], r.Start); err != nil {
			return err
		}
	}
	p.present = interval.Union(append(p.present, missing...))
	p.unlogged = interval.Union(append(p.unlogged, missing...))
	var unlogged int64
	for _, r := range p.unlogged {
		unlogged += r.Len()
	}
	if unlogged < maxUnlogged {
		return nil
	}
	return p.flush()
}

// contains reports whether the data file's bytes at offset off equal b.
func (p *Partial) contains(b []byte, off int64) bool {
	var buf [64 << 10]byte
	for part := range slices.Chunk(b, len(buf)) {
		n, _ := p.data.ReadAt(buf[:len(part)], off)
		if !bytes.Equal(buf[:n], part) {
			return false
		}
		off += int64(n)
	}
	return true
}

// flush makes the written data visible to other nodes, and then appends its ranges to the log. The caller holds mu.
func (p *Partial) flush() error {
	if p.closed || len(p.unlogged) == 0 {
		return nil
	}
	if err := writeThrough(p.data); err != nil {
		return err
	}
	// Start writing the data to the disk now, so that the sync in Commit is short.
	_ = unix.SyncFileRange(int(p.data.Fd()), 0, 0, unix.SYNC_FILE_RANGE_WRITE)
	var records []byte
	for _, r := range p.unlogged {
		records = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(records, uint64(r.Start)), uint64(r.End))
	}
	p.unlogged = nil
	if _, err := p.log.Write(records); err != nil {
		return err
	}
	return writeThrough(p.log)
}

// writeThrough makes a file's writes visible to other nodes by closing a duplicate of its descriptor. NFS flushes writes on every
// close. Unlike fsync, a close costs nothing on a file system whose clients are coherent anyway.
func writeThrough(f *os.File) error {
	fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return err
	}
	return unix.Close(fd)
}

// A corrector is an io.Writer that completes and repairs p. The caller writes the whole blob to it, starting at offset 0. The corrector
// stores only the ranges that are missing from p or differ from p's data.
type corrector struct {
	p   *Partial
	off int64
}

func (c *corrector) Write(b []byte) (int, error) {
	if err := c.p.write(b, c.off, true); err != nil {
		return 0, err
	}
	c.off += int64(len(b))
	return len(b), nil
}

// Commit completes and syncs the data file, and returns the file's path. The copyVerified parameter must write the whole blob, and
// must fail unless the digest matches. The caller moves or links the file to its final path, and then calls Remove.
func (p *Partial) Commit(copyVerified func(io.Writer) error) (file string, _ error) {
	if err := copyVerified(&corrector{p: p}); err != nil {
		return "", err
	}
	if err := p.data.Truncate(p.ref.Size); err != nil {
		return "", err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := errors.Join(p.flush(), p.data.Sync()); err != nil {
		return "", err
	}
	// Check that the file was not deleted or replaced during the sync, which can take seconds.
	if !p.isCurrent() {
		return "", fs.ErrClosed
	}
	return p.dataPath(), nil
}

// Close closes p's files, and keeps them so that a later job can resume the download.
func (p *Partial) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	_ = p.flush() // on failure, a later job fetches the unlogged ranges again
	p.closed = true
	_, _ = p.data.Close(), p.log.Close()
}

// Remove closes p and deletes its files.
func (p *Partial) Remove() {
	p.Close() // Close the files first, because NFS cannot delete open files.
	removePartial(p.dir)
}

// RemovePartials deletes every image's unfinished download of a blob. It is called once the blob is complete.
func (c Cache) RemovePartials(d ztoc.Digest) {
	_ = os.RemoveAll(filepath.Join(c.partialsDir(), d.Hex()))
}

func removePartial(dir string) {
	_ = os.RemoveAll(dir)
	// Remove the parent directory if it is empty. It stays if another image has an unfinished download of the same layer.
	_ = os.Remove(filepath.Dir(dir))
}

// removeOldPartials deletes unfinished downloads whose last write is older than partialTTL. If the complete blob is already cached, the
// shorter stallTimeout applies instead.
func (c Cache) removeOldPartials(now time.Time) {
	var logs []string
	for _, blob := range sampleDirs(c.partialsDir()) {
		found, _ := fs.Glob(os.DirFS(c.partialsDir()), blob+"/*/ranges")
		logs = append(logs, found...)
	}
	for _, name := range logs {
		log, err := os.Stat(filepath.Join(c.partialsDir(), name))
		if err != nil {
			continue
		}
		blob, _, _ := strings.Cut(name, "/")
		_, blobErr := os.Stat(filepath.Join(c.Blobs(), blob))
		if age := now.Sub(log.ModTime()); age > partialTTL || blobErr == nil && age > stallTimeout {
			removePartial(filepath.Join(c.partialsDir(), filepath.Dir(name)))
		}
	}
}
