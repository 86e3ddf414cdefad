package lazyfs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// Blobs supplies compressed bytes from the local cache, peers or the upstream registry.
type Blobs interface {
	// ReadAt fills p from offset off of blob, or fails. It blocks until its own timeout or the end of ctx at most. The
	// bytes are unverified; the server checks them against the span's digest.
	ReadAt(ctx context.Context, blob ztoc.BlobRef, p []byte, off int64, pri ztoc.Priority) error
	// Reject drops r of blob, which did not match its digest, so that it will be fetched again, from
	// elsewhere. It returns an error when it is time to give up.
	Reject(blob ztoc.BlobRef, r ztoc.Range, cause error) error
}

// Prefetcher is an optional interface of Blobs. It receives, in order, the compressed ranges that will be needed beyond
// those that the server is decompressing. Prefetch returns at once, and its fetches are canceled when ctx ends.
type Prefetcher interface {
	Prefetch(ctx context.Context, blob ztoc.BlobRef, r []ztoc.Range)
}

// Local is an optional interface of Blobs. It reports, without blocking, whether all of r can be read without the
// network. Such reads never queue behind those that wait for the network.
type Local interface {
	Local(blob ztoc.BlobRef, r ztoc.Range) bool
}

// Ztoc is what the server needs of a layer's *ztoc.Ztoc.
type Ztoc interface {
	NumSpans() int
	Span(i int) ztoc.Span
	SpansOf(out ztoc.Range) (lo, hi int)
	Inflate(dst []byte, i int, blob []byte) error
}

// A Layer is the blob and the index of one of the table's layers.
type Layer struct {
	Ref  ztoc.BlobRef
	Ztoc Ztoc
	// Generated marks a layer that only some mounts of the image have, and that is always in memory. Profiles and
	// warm files leave it out, so that all mounts can share them.
	Generated bool
}

// matches reports whether the offsets that a table has for ref are valid in l.
func (l Layer) matches(ref tree.LayerRef) bool {
	if ref.Blob.Digest == "" || ref.Blob == l.Ref {
		return true
	}
	// The table names a blob that was derived from l, and has the same content.
	return "sha256:"+ref.Ztoc == string(l.Ref.Digest) && ref.Size == inflatedSize(l)
}

// Config describes the image that a Server serves and the resources that it may use. Zero values select the defaults.
type Config struct {
	Table        *tree.Table // must stay mapped as long as Serve runs
	Layers       []Layer     // in the order of Table.Layers()
	Blobs        Blobs
	Presentation tree.Presentation
	Reuse        *Reuse // nil: every byte comes from its own layer

	// Profile is the startup working set of an earlier run. Its spans are fetched and decompressed ahead, in order.
	Profile Profile
	// Warm holds the decompressed bytes of a profile (see WriteWarm), and is preferred to spans. New returns ErrWarm if
	// the file is incomplete or belongs to other layers; the caller should then retry without it.
	Warm *os.File
	// ShortReadAhead limits read-ahead to a small part of what has been read in sequence, for a source whose load matters more than
	// its latency.
	ShortReadAhead bool

	// Memory limits the cache of decompressed data (see DefaultMemory). With room for fewer than four spans, sequential
	// reads decompress one span at a time. Beyond what read-ahead uses, more only helps readers that return to a span that
	// the page cache has evicted.
	Memory int64
	// Compressed limits the compressed bytes that are being fetched or decompressed. The default is at least 24 MiB.
	// Together with Fetches, it limits the number of spans that wait for the network.
	Compressed int64
	// Fetches bounds how many spans wait for Blobs at the same time, default 64.
	Fetches int
	// Inflaters limits the number of spans decompressed concurrently. The default is one per CPU, within the limits of
	// DefaultInflaters. GOMAXPROCS should be Threads(Inflaters).
	Inflaters int
	// Loops is how many threads answer requests as they come, at least 2. The default is 4, and more from 8 Inflaters on.
	// One of them waits at the device, and all others may wait for the disk (copies.go).
	Loops int
	// Quiet is the time without a new or pending read that counts as a pause. The default is 2 s.
	Quiet time.Duration
	// Startup is how long after the first read the profile goes on after a pause, such as a program's wait for MPI or a GPU. By
	// default, the first pause completes it.
	Startup time.Duration
	// Idle is the time without reads after which cache memory is freed. The default is 10 s.
	Idle time.Duration

	// Init is the result of an earlier INIT handshake. If it is zero, Serve performs the handshake.
	Init   Init
	Compat Compat
	// Slots is the memory for requests when it is shared with a parent; nil: private.
	Slots *Slots

	// OnProfile receives the whole profile at each pause until it is complete, and when Serve ends. It is not called if nothing
	// has been recorded since the last call, so without Startup it is called once. It may block. If Server.CheckpointProfile is
	// running, OnProfile also receives unfinished versions.
	OnProfile func(Profile)
	// KeepWarm stores a warm file for this mount and later ones. It calls write with the destination, and returns the file
	// opened for reading, or nil if there is no space.
	//
	// If Warm is nil, KeepWarm is called in its own goroutine at the first read. write then streams the data as it is
	// read, and returns at the first pause, with an error if the file should be discarded. KeepWarm is also
	// called to write a larger file when programs have read much data that the current one lacks.
	KeepWarm func(write func(io.Writer) error) (*os.File, error)
	// DropWarm removes the kept warm file, once a piece of it has turned out corrupt, so that the next mount writes a new one.
	DropWarm func()
	// Backing, if not nil, stores decompressed copies of large files of which much is read, for passthrough.
	Backing Backing
	// Modes records the mode in which each file was first opened, and the state of each Original. It is ModesSize bytes of
	// page-aligned, initially zero memory that all servers of a mount share. If it is nil, private memory is used.
	Modes []byte
	Log   *slog.Logger
	// Counter receives slow and failed reads; nil: none.
	Counter ReadCounter
	// OnReadWait, if not nil, receives the time that programs have waited for non-local data since the previous call. Overlapping
	// waits count once. It is called after each second of waiting, when the waiting pauses, and when Serve ends. All calls come from
	// one goroutine and do not delay reads.
	OnReadWait func(added time.Duration)
	// AlwaysXattrs answers getxattr with ENODATA even if the image has no extended attributes. By default such an image
	// answers ENOTSUP, which saves a request per lookup but makes containerd's diff fail.
	AlwaysXattrs bool
	// Originals maps files of the image to the host files of which they are copies. A read goes to the host file if the copy is outdated
	// or unavailable. It is nil for an ordinary image.
	Originals map[tree.Row]Original
}

// A ReadCounter collects metrics of reads. Its methods are called concurrently and must not block.
type ReadCounter interface {
	// CountReadWait is called for each read that waited for data to be fetched or decompressed.
	CountReadWait(time.Duration)
	// CountReadError is called for each read that fails with EIO.
	CountReadError()
}

// A Server serves one mounted image. It keeps nothing about inodes: node IDs are rows of the table.
type Server struct {
	table        *tree.Table
	presentation tree.Presentation
	xattrs       bool // some inode may have extended attributes
	layers       []Layer
	spans        *sources
	log          *slog.Logger
	cfg          Config

	conn    conn
	devLock deviceLock // serializes reads of conn
	slots   *Slots
	ctx     context.Context // Serve's context, which cancels the fetches
	serving chan struct{}   // closed when ctx and conn are set
	stats   counters
	waited  stopwatch.Stopwatch // See Config.OnReadWait.

	inflated    *pool
	compressed  *pool
	warm        atomic.Pointer[warm] // nil without a warm file; a replacement begins with the same pieces
	capture     *capture             // nil without Config.KeepWarm
	passthrough *passthroughState    // nil unless passthrough was negotiated
	// checking tracks the requests that are in awaitOriginal. It maps each request ID to an *atomic.Bool, which is set when an
	// INTERRUPT arrives for that request.
	checking sync.Map
	copier   *copier // nil unless copies of large files are made
	recorder recorder
	watcher  atomic.Pointer[readWatcher] // nil unless Readers is running
	logged   loggedCauses
	working  sync.WaitGroup // workers; added to under mu while not closed

	mu sync.Mutex // for everything in cache
	cache
}

// New checks that c is consistent and returns a Server for it.
func New(c Config) (*Server, error) {
	if c.Table == nil || c.Blobs == nil {
		return nil, errors.New("lazyfs: no table or no blobs")
	}
	refs := c.Table.Layers()
	if len(refs) != len(c.Layers) {
		return nil, fmt.Errorf("lazyfs: table has %d layers, %d given", len(refs), len(c.Layers))
	}
	for i, l := range c.Layers {
		if l.Ztoc == nil || !l.matches(refs[i]) {
			return nil, fmt.Errorf("lazyfs: layer %d is %s in the table, %s given", i, refs[i].Blob.Digest, l.Ref.Digest)
		}
	}
	if err := c.Reuse.check(); err != nil {
		return nil, err
	}
	c.setDefaults()
	s := &Server{
		table: c.Table, presentation: c.Presentation, xattrs: c.AlwaysXattrs || c.Table.AnyXattrs(c.Presentation), layers: c.Layers, log: c.Log, cfg: c, slots: c.Slots, serving: make(chan struct{}),
		inflated: newPool(4 << 20), compressed: newPool(4 << 20), spans: newSources(c.Layers, c.Blobs, c.Reuse),
	}
	s.recorder.init(c.Layers, c.Startup)
	s.cache.init(c)
	if c.Warm != nil {
		w, err := openWarm(c.Warm, c.Layers)
		if err != nil {
			return nil, err
		}
		s.warm.Store(w)
	}
	s.profiled = map[unitID]bool{}
	for _, id := range s.unitsOf(c.Profile) {
		s.profiled[id] = id.source() != warmSource
	}
	if c.KeepWarm != nil {
		s.capture = &capture{keep: c.KeepWarm, layers: c.Layers}
		s.capture.stopped.Store(c.Warm != nil)
	}
	return s, nil
}

// maxCopyingLoops returns how many loops may copy replies in addition to the one that reads the device. One loop copies
// about as fast as four threads decompress.
func maxCopyingLoops(inflaters int) int { return max(1, inflaters/4) }

func defaultLoops(inflaters int) int { return 3 + maxCopyingLoops(inflaters) }

// Threads returns the GOMAXPROCS for a server with the given number of decompressors. It includes a thread for each
// loop, so that cheap requests never wait behind decompression or disk reads.
func Threads(inflaters int) int { return inflaters + defaultLoops(inflaters) }

// DefaultMemory is the size of the decompressed cache: 14 MiB for each decompressor, within 1/128 of the node's RAM,
// and at least 56 MiB. Read-ahead is a fixed part of it.
func DefaultMemory(inflaters int) int64 {
	var info syscall.Sysinfo_t
	_ = syscall.Sysinfo(&info) // on failure the minimum applies
	return max(56<<20, min(int64(inflaters)*14<<20, int64(info.Totalram)*int64(info.Unit)/128))
}

func (c *Config) setDefaults() {
	or := func(v *int, d int) {
		if *v <= 0 {
			*v = d
		}
	}
	or(&c.Fetches, 64)
	if c.Inflaters <= 0 {
		c.Inflaters = inflatersFor(os.DirFS("/"), runtime.NumCPU())
	}
	or(&c.Loops, defaultLoops(c.Inflaters))
	c.Loops = max(c.Loops, 2)
	if c.Memory <= 0 {
		c.Memory = DefaultMemory(c.Inflaters)
	}
	if c.Compressed <= 0 {
		c.Compressed = DefaultMemory(c.Inflaters) * 3 / 7
	}
	if c.Quiet <= 0 {
		c.Quiet = 2 * time.Second
	}
	if c.Idle <= 0 {
		c.Idle = 10 * time.Second
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
}

// Serve answers requests from dev until the file system is unmounted, when it returns nil, or until ctx ends. In the
// latter case, unanswered requests stay in their slots, and threads that are blocked on the device remain until the
// mount or the process ends. Serve may be called only once. It does not close dev.
func (s *Server) Serve(ctx context.Context, dev *os.File) error {
	if len(s.cfg.Init.Reply) == 0 {
		in, err := MountOptions{}.For(s.cfg).Negotiate(dev, s.cfg.Compat)
		if err != nil {
			return err
		}
		s.cfg.Init = in
	}
	lim, err := s.cfg.Init.limits()
	if err != nil {
		return err
	}
	if lim.request > minReadBuffer {
		return fmt.Errorf("the negotiated FUSE request size is %d bytes, but the buffers hold %d", lim.request, minReadBuffer)
	}
	if s.slots == nil {
		if s.slots, err = newPrivateSlots(); err != nil {
			return err
		}
	}
	s.conn = conn{int(dev.Fd()), dev}
	if err := s.initBacking(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.ctx = ctx
	s.devLock.watchdog = time.AfterFunc(watchdogInterval, s.preemptLockedRead)
	defer s.devLock.watchdog.Stop()
	close(s.serving)
	s.log.Debug("serving", "init", s.cfg.Init.String(), "inodes", s.table.Len(), "layers", len(s.layers))

	unanswered := s.slots.unanswered()
	s.working.Add(1)
	go func() { // runs concurrently with the loops, because these requests may wait for the disk
		defer s.working.Done()
		w := newScratch()
		defer w.pipe.close()
		for _, sl := range unanswered {
			if !s.dispatch(w, sl) {
				s.slots.put(sl)
			}
		}
		s.watchParked()
	}()
	s.startReplay()
	defer s.deliverProfile(true)
	housekeepingDone := make(chan struct{})
	go func() { defer close(housekeepingDone); s.housekeeping(ctx) }()
	backingDone := make(chan struct{})
	go func() { defer close(backingDone); s.makeBacking(ctx) }()
	waitsReported := make(chan struct{})
	go func() { defer close(waitsReported); s.reportWaits(ctx) }()

	ends := make(chan error, s.cfg.Loops)
	for range s.cfg.Loops {
		go func() { ends <- s.loop() }()
	}
	ended := false // whether all loops have returned
	defer func() {
		cancel()
		<-housekeepingDone
		<-backingDone
		s.drain()
		<-waitsReported
		if ended {
			s.slots.unmap()
		}
	}()
	for range s.cfg.Loops {
		select {
		case err := <-ends:
			if !errors.Is(err, errUnmounted) {
				return err
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	ended = true
	return nil
}

// counters holds the live values behind Stats.
type counters struct {
	fetchWaits                                             atomic.Int64
	requests, reads, readBytes, hits, misses, interrupted  atomic.Int64
	inflated, inflatedBytes, fetchedBytes, inflateTime     atomic.Int64
	aheadInflated, aheadUsed, rejected, failed, warmPieces atomic.Int64
	warmBad, copyReads, passed, backed                     atomic.Int64
}

// Stats describes a Server's activity since New.
type Stats struct {
	Requests      int64         `json:"requests"`       // other than reads
	Reads         int64         `json:"reads"`          // answered or waiting
	ReadBytes     int64         `json:"read_bytes"`     // bytes requested by reads
	Hits          int64         `json:"hits"`           // reads answered from inflated bytes
	Misses        int64         `json:"misses"`         // reads that had to wait
	FetchWaits    int64         `json:"fetch_waits"`    // times that a read waited for data that was not on the node
	Interrupted   int64         `json:"interrupted"`    // waiting reads given up because the reader was killed
	Failed        int64         `json:"failed"`         // reads answered with EIO
	Inflated      int64         `json:"inflated"`       // spans and warm file pieces loaded
	InflatedBytes int64         `json:"inflated_bytes"` // their decompressed size
	FetchedBytes  int64         `json:"fetched_bytes"`  // compressed, from Blobs
	InflateTime   time.Duration `json:"inflate_time"`   // processor time of hashing and inflating
	AheadInflated int64         `json:"ahead_inflated"` // spans decompressed ahead of demand
	AheadUsed     int64         `json:"ahead_used"`     // of these, read later
	Rejected      int64         `json:"rejected"`       // spans whose bytes did not match their digest
	WarmPieces    int64         `json:"warm_pieces"`    // pieces read from the warm file
	WarmBad       int64         `json:"warm_bad"`       // corrupt pieces, for which spans were used instead
	CopyReads     int64         `json:"copy_reads"`     // reads answered from copies of files
	Passed        int64         `json:"passed"`         // opens that use passthrough
	Backed        int64         `json:"backed"`         // files of which a decompressed copy was made
	Waiting       int           `json:"waiting"`        // reads parked now
	Memory        int64         `json:"memory"`         // bytes of buffers held now
}

// Stats may be called at any time.
func (s *Server) Stats() Stats {
	c := &s.stats
	s.mu.Lock()
	waiting := len(s.parked)
	s.mu.Unlock()
	return Stats{
		Requests: c.requests.Load(), Reads: c.reads.Load(), ReadBytes: c.readBytes.Load(), Hits: c.hits.Load(),
		Misses: c.misses.Load(), Interrupted: c.interrupted.Load(), Failed: c.failed.Load(), Inflated: c.inflated.Load(),
		InflatedBytes: c.inflatedBytes.Load(), FetchedBytes: c.fetchedBytes.Load(),
		InflateTime:   time.Duration(c.inflateTime.Load()),
		AheadInflated: c.aheadInflated.Load(), AheadUsed: c.aheadUsed.Load(), Rejected: c.rejected.Load(),
		WarmPieces: c.warmPieces.Load(), WarmBad: c.warmBad.Load(), CopyReads: c.copyReads.Load(), Passed: c.passed.Load(), Backed: c.backed.Load(),
		FetchWaits: c.fetchWaits.Load(), Waiting: waiting, Memory: s.inflated.bytes() + s.compressed.bytes(),
	}
}
