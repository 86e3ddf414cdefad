package store

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/internal/stopwatch"
)

// Errors that callers can test for with errors.Is.
var (
	// ErrAbsent means that some of the requested bytes are not in the store.
	ErrAbsent = errors.New("not in the cache")
	// ErrNoSpace means that data was not stored, because the disk is full or the quota cannot be met. The caller can
	// continue with the data that it has in memory.
	ErrNoSpace = errors.New("no space in the cache")
	// ErrCorrupt means that a complete blob does not match its digest.
	ErrCorrupt = errors.New("stored bytes do not match their digest")
	// ErrNetwork means that the directory is on a file system that other nodes may share.
	ErrNetwork = errors.New("not a local file system")
	// ErrHost means that a store belongs to another node.
	ErrHost = errors.New("the cache belongs to another node")
	// ErrVersion means that a store was written by a newer muster.
	ErrVersion = errors.New("the cache has a newer format")
	// ErrClosed means that a handle or the store was closed.
	ErrClosed = errors.New("store is closed")
)

// Options configure Open. The zero value suits most callers.
type Options struct {
	// Quota limits the total space that the store allocates, in bytes. If it is too small, blobs are fetched
	// repeatedly. If it is too large, jobs find their scratch disk full. Zero means DefaultQuota, and that the store of a user or
	// of the agent also evicts unused data to keep a quarter of a shared disk free.
	Quota int64
	// AllowNetwork permits a store on a network or unknown file system. This is safe only if no other node uses the
	// directory.
	AllowNetwork bool
	// Private says that no other process uses the directory. A private store may be on any file system. Eviction needs file locks, however,
	// so nothing is evicted on a file system that lacks them.
	Private bool
	// OnlyCaches makes all blobs optional for this process; see SetOptional.
	OnlyCaches bool
	// Logger gets the store's few warnings. Nil means slog.Default().
	Logger *slog.Logger
	// UseLog optionally names an existing log file. The store appends an entry whenever it first opens an index, a metadata file, a
	// decompressed copy or a plain blob. See VerifyUseLog.
	UseLog string

	host *hostID // overrides the node's identity in tests
	fs   *FS     // overrides the file system probe in tests
}

// writeDelay holds a test's delay for each write, which simulates a slow disk.
type writeDelay = seam.Slot[func(bytes int)]

// A Store is an open store. Its methods may be called at the same time from several goroutines, and from
// several processes that have the same directory open.
type Store struct {
	dir   string
	quota atomic.Int64
	fs    FS
	log   *slog.Logger

	self  hostID
	lock  dirLock       // one evictor or collector at a time, over all processes
	usage usagePage     // mapped until the store is closed and has no handles
	slots chan struct{} // semaphore that limits concurrent writes

	writing stopwatch.Timeline
	//lint:ignore U1000 package seam uses it through a promoted method
	writeDelay

	mapsWrites  bool         // see write.go
	followsDisk bool         // no quota is configured, and the store is not in memory
	sharesDisk  bool         // see shared_disk.go
	held        atomic.Int64 // bytes; see heldSpace
	sharedDirs  []string     // a disk with one of these is not the store's own
	manualGC    atomic.Bool  // see GCOptions.Manual
	late        lateReservations
	ceiling     atomic.Pointer[ceiling] // see trim.go
	ranJob      atomic.Bool             // whether Reserve was called
	inventory   inventory
	unlinked    unlinkedBlobs
	expendable  sync.Map // of bool, by ztoc.BlobRef; see SetExpendable

	layoutMu sync.Mutex // held by Repair and Close
	host     *os.File   // shared flock held while open; guarded by layoutMu

	reserving sync.Mutex
	verified  verifiedFiles
	uses      useLog

	diskFull, quotaFull backoff // while active, writes and evictions are not attempted
	lastSpace           backoff // while active, optional blobs cause no eviction
	onlyCaches          bool    // see Options
	warned              atomic.Bool
	seq                 atomic.Int64 // sequence number for temporary file names

	mu     sync.Mutex
	open   map[string]*file // by file name; an entry has at least one handle
	closed bool
}

const (
	formatVersion = 1
	formatLine    = "muster store "

	writeChunk = 256 << 10 // bytes of one pwrite

	retryFull = 5 * time.Second
)

// writeSlots is the number of concurrent pwrites. With writeChunk, it bounds the bytes that a recount may miss.
func writeSlots() int { return min(max(4, runtime.GOMAXPROCS(0)/4), 32) }

// The folders of a store.
const (
	blobsDir  = "blobs"
	filesDir  = "files"
	imagesDir = "images"
	pinsDir   = "pins"
	tmpDir    = "tmp"
)

// Open opens the store in dir, and creates it if necessary. Its errors, which include ErrNetwork, ErrHost and
// ErrVersion, name the directory and a remedy.
func Open(dir string, o Options) (*Store, error) {
	dir, err := hostpath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if err := makeDir(dir); err != nil {
		return nil, fmt.Errorf("store %s: %w", dir, err)
	}
	found, err := probeType(dir)
	if err != nil {
		return nil, fmt.Errorf("store %s: %w", dir, err)
	}
	if o.fs != nil {
		found = *o.fs
	}
	if found.Network && !o.AllowNetwork && !o.Private {
		return nil, fmt.Errorf("cache %s: %w: %s; choose a directory on a local disk (--store-dir DIR), or set store.allow-network-fs if only this node uses it", dir, ErrNetwork, found.Type)
	}
	s := &Store{
		dir: dir, fs: found, log: o.Logger, mapsWrites: mapsWrites(found, runtime.GOMAXPROCS(0)),
		slots: make(chan struct{}, writeSlots()),
		lock:  dirLock{private: o.Private},
		uses:  useLog{path: o.UseLog, logged: map[fileUse]bool{}},
		open:  map[string]*file{},
	}
	s.inventory.s, s.onlyCaches = s, o.OnlyCaches
	s.sharedDirs = []string{"/", "/tmp", usersDir}
	s.unlinked.dir, s.unlinked.files = s.path(tmpDir), map[string]*os.File{}
	if s.log == nil {
		s.log = slog.Default()
	}
	if err := s.initialize(o); err != nil {
		s.Close()
		return nil, fmt.Errorf("store %s: %w", dir, err)
	}
	return s, nil
}

// initialize completes Open after the directory has passed its checks.
func (s *Store) initialize(o Options) error {
	var err error
	if o.host != nil {
		s.self = *o.host
	} else if s.self, err = thisHost(); err != nil {
		return fmt.Errorf("cannot identify this node: %w", err)
	}
	if err := s.makeLayout(); err != nil {
		return err
	}
	if err := s.attach(); err != nil {
		return err
	}
	if o.fs == nil { // after mapUsage: the probe may take the last free blocks, and a forked child can hold on to them
		s.fs.Holes, s.fs.Punch = s.probeHoles()
	}
	s.reconcile()
	s.quota.Store(o.Quota)
	if o.Quota <= 0 {
		s.quota.Store(DefaultQuota(s.dir, s.fs, s.used().Load()))
	}
	hasDefaultQuota := o.Quota <= 0 && !o.Private
	s.followsDisk, s.sharesDisk = hasDefaultQuota && !s.fs.Memory, hasDefaultQuota && os.Geteuid() != 0
	return nil
}

// used is the counter of allocated bytes.
func (s *Store) used() *usagePage { return &s.usage }

// Close releases the store. Handles of blobs that are still open stay usable; other methods of the store must have
// returned.
func (s *Store) Close() error {
	s.late.release()
	if ranJob := s.ranJob.Swap(false); ranJob && s.sharesDisk {
		s.leaveRoom(0, anyItem)
		s.forgetUnlinked()
	}
	s.layoutMu.Lock()
	defer s.layoutMu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil
	}
	s.closed = true
	s.unlinked.close()
	s.lock.close()
	if s.host != nil {
		s.host.Close()
		s.host = nil
	}
	s.unmapUsage()
	return nil
}

// unmapUsage unmaps the usage page once the store and all its blobs are closed. The caller holds s.mu.
func (s *Store) unmapUsage() {
	if s.closed && len(s.open) == 0 {
		s.usage.close()
	}
}

// Dir is the directory of the store.
func (s *Store) Dir() string { return s.dir }

// FS returns the properties of the underlying file system.
func (s *Store) FS() FS { return s.fs }

// Quota returns the store's size limit in bytes.
func (s *Store) Quota() int64 { return s.quota.Load() }

func (s *Store) path(elem ...string) string {
	return filepath.Join(append([]string{s.dir}, elem...)...)
}

// checkFormat reads the version file. It writes one into a new store, and into one whose version file is damaged.
func (s *Store) checkFormat() error {
	name := s.path("format")
	b, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return s.writeFormat()
	}
	if err != nil {
		return err
	}
	v, ok := strings.CutPrefix(strings.TrimSpace(string(b)), formatLine)
	n, err := strconv.Atoi(v)
	if !ok || err != nil || n < 1 {
		if !strings.HasPrefix(formatLine, string(b)) && !s.hasRemains() {
			return fmt.Errorf("%s is not a version file of muster: the directory belongs to something else, or is damaged (then remove it)", name)
		}
		s.log.Warn("muster: replacing a damaged file in the cache", "path", name)
		return s.writeFormat()
	}
	if n > formatVersion {
		return fmt.Errorf("%w: version %d, this muster supports %d; use a newer muster or another directory", ErrVersion, n, formatVersion)
	}
	return nil
}

// hasRemains reports whether the directory has something that identifies a store, even a partly deleted one.
func (s *Store) hasRemains() bool {
	return slices.ContainsFunc([]string{blobsDir, pinsDir, "usage"}, func(name string) bool {
		_, err := os.Lstat(s.path(name))
		return err == nil
	})
}

// writeFormat marks the directory as a store, unless it holds something else.
func (s *Store) writeFormat() error {
	if err := s.checkOnlyOwnFiles(); err != nil {
		return err
	}
	name := s.path("format")
	tmp := fmt.Sprintf("%s.%d", name, os.Getpid())
	if err := os.WriteFile(tmp, fmt.Appendf(nil, "%s%d\n", formatLine, formatVersion), 0o600); err != nil {
		os.Remove(tmp)
		return err
	}
	return os.Rename(tmp, name)
}

// warnOnce logs why nothing is stored, the first time.
func (s *Store) warnOnce(why string) {
	if s.warned.CompareAndSwap(false, true) {
		s.log.Warn("muster: the cache is full; reads continue uncached",
			"dir", s.dir, "cause", why, "next", "free space there, raise the quota, unpin images (muster cache ls, muster cache unpin), or choose another --store-dir")
	}
}

// A backoff holds the time, in Unix nanoseconds, before which a failed operation is not retried.
type backoff struct{ until atomic.Int64 }

func (p *backoff) active() bool {
	t := p.until.Load()
	return t != 0 && time.Now().UnixNano() < t
}

// degrade records a write that failed for lack of space. It starts the backoff p, warns once, and returns ErrNoSpace.
func (s *Store) degrade(p *backoff, why string) error {
	s.countFull()
	p.until.Store(time.Now().Add(retryFull).UnixNano())
	s.warnOnce(why)
	return fmt.Errorf("%w: %s: %s", ErrNoSpace, s.dir, why)
}

// isFull reports whether err means that the file system cannot accept more data.
func isFull(err error) bool {
	return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) || errors.Is(err, unix.EROFS)
}
