package mountd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// A Builder opens the image that a request describes. It runs in the server process: once before mounting, and again in
// each replacement server.
type Builder func(ctx context.Context, r Request) (*Source, error)

// A Request is the input of a Builder.
type Request struct {
	// Request is Options.Request.
	Request []byte
	// State is the first server's Source.State, or nil in the first server. If it is set, the mount exists and readers are
	// waiting, so the Builder should be quick and use only State and Table. State may come from another version of the
	// program. If the Builder cannot read it, it must return an error; during an upgrade, the old server then keeps
	// running.
	State []byte
	// Table is the first server's Source.Table, or nil in the first server. Its file offset is shared with other processes
	// and must not be relied on.
	Table *os.File
	// Report sends progress to Options.OnEvent. It does nothing once the mount is ready.
	Report func([]byte)
}

// A Source is the result of a Builder: the image to serve.
type Source struct {
	// Config configures the FUSE server. This package sets Init (which reflects Compat), Slots and Modes, and also Log if
	// it is nil.
	Config lazyfs.Config
	// Mount holds the mount options. Only those of the first server are used. This package sets Passthrough and ACL.
	Mount lazyfs.MountOptions
	// Table is the file that backs Config.Table. The parent keeps it for replacement servers.
	Table *os.File
	// State is the data, at most 32 KiB, from which a replacement server can build the same Source.
	State []byte
	// Serving, if not nil, is called in its own goroutine when the first server starts serving, but not in replacement
	// servers. Its context is canceled when serving ends, and Close is called only after it has returned.
	Serving func(ctx context.Context, s *lazyfs.Server)
	// Close, if not nil, is called when serving has ended.
	Close func() error
}

// Main has to be called at the very beginning of main. In a process of a mount it does not return. code turns a
// Builder's error into the exit code that Error.Code carries to the command.
func Main(build Builder, code func(error) int) {
	if len(os.Args) != 3 || os.Args[0] != processName {
		return
	}
	signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGPIPE, syscall.SIGTTOU)
	log := slog.New(slog.NewTextHandler(os.Stderr, nil)).With("mount", os.Args[2])
	conn, err := inherited(3)
	if err == nil {
		switch os.Args[1] {
		case roleParent:
			err = runParent(conn, log, code)
		case roleServer:
			err = runServer(conn, log, build, code)
		default:
			err = fmt.Errorf("unknown role %q", os.Args[1])
		}
	}
	if err != nil {
		log.Error(os.Args[1]+" ended", "error", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// serverProcess is the state of the process that answers the kernel. It holds the mount's descriptors, so that it can
// restart the parent.
type serverProcess struct {
	log   *slog.Logger
	start message

	mu     sync.Mutex
	parent *pipe // connection to the current parent

	// Used by the goroutine that listens to the parent only.
	fds         *fdSet // nil until there is a mount
	established bool   // the mount has become ready, so this server survives its parent

	serve chan *fdSet // receives the descriptors when it is time to serve
	end   context.CancelCauseFunc
}

var (
	errOrphan   = errors.New("the parent is gone")
	errShutdown = errors.New("the parent shut the mount down")
)

func runServer(conn *pipe, log *slog.Logger, build Builder, code func(error) int) error {
	signal.Ignore(syscall.SIGTERM) // the parent handles shutdown
	setRuntimeLimits()
	start, files, err := conn.read()
	if errors.Is(err, io.EOF) || start.Kind == kindEnd {
		return nil // the command no longer needs the mount
	}
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	p := &serverProcess{log: log, start: start, parent: conn, serve: make(chan *fdSet, 1), end: cancel}
	r := Request{Request: start.Request, Report: func(b []byte) { _ = p.send(message{Kind: kindEvent, Event: b}) }}
	if start.Again {
		if p.fds, err = unpack(start, files); err != nil {
			return err
		}
		r.State, r.Table = start.State, p.fds.table
		p.established = !start.Standby
		if p.established {
			p.serve <- p.fds
		}
	}
	go p.listen()
	err = p.run(ctx, build, r, code)
	m := message{Kind: kindEnded}
	if err != nil && !errors.Is(err, errShutdown) {
		m.Error = err.Error()
	}
	_ = p.send(m)
	return err
}

// send sends a message to the current parent. If that has died, the message is lost; a new parent gets all that it
// needs when it adopts the mount.
func (p *serverProcess) send(m message, files ...*os.File) error {
	p.mu.Lock()
	c := p.parent
	p.mu.Unlock()
	return c.write(m, files...)
}

// run builds the source and serves it until the mount ends. A build failure is sent to the parent and not returned.
func (p *serverProcess) run(ctx context.Context, build Builder, r Request, code func(error) int) error {
	src, err := build(ctx, r)
	if err != nil {
		return p.send(message{Kind: kindFailed, Error: err.Error(), Code: code(err)})
	}
	if src.Close != nil {
		defer src.Close()
	}
	if !p.start.Again {
		src.Mount = src.Mount.For(src.Config)
	}
	m, files := message{Kind: kindBuilt, Mount: src.Mount, State: src.State}, []*os.File(nil)
	if src.Table != nil {
		m.Files, files = []string{"table"}, []*os.File{src.Table}
	}
	if err := p.send(m, files...); err != nil && !p.start.Again {
		return err
	}
	var k *fdSet
	select {
	case k = <-p.serve:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	st, err := k.readState()
	if err != nil {
		return err
	}
	cfg := src.Config
	cfg.Init = st.Init
	if cfg.Slots, err = mapSlots(k.slots); err != nil {
		return err
	}
	if cfg.Modes, err = mapModes(k.slots); err != nil {
		return err
	}
	if cfg.Log == nil {
		cfg.Log = p.log
	}
	if cfg.Inflaters == 0 {
		cfg.Inflaters = inflaters()
	}
	s, err := lazyfs.New(cfg)
	if err != nil {
		return p.send(message{Kind: kindFailed, Error: err.Error(), Code: code(err)})
	}
	_ = p.send(message{Kind: kindServing})
	if src.Serving != nil && !p.start.Again {
		done := make(chan struct{})
		serving, stop := context.WithCancel(ctx)
		go func() { defer close(done); src.Serving(serving, s) }()
		defer func() { stop(); <-done }() // runs before the deferred src.Close
	}
	return p.serveUntilOrphan(ctx, s, k, st)
}

// serveUntilOrphan serves until the file system is unmounted or the parent shuts it down. If the parent cannot be
// restarted, it unmounts and serves the remaining users for Options.Linger.
func (p *serverProcess) serveUntilOrphan(ctx context.Context, s *lazyfs.Server, k *fdSet, st mountState) error {
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(context.WithoutCancel(ctx), k.dev) }()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
	}
	if errors.Is(context.Cause(ctx), errShutdown) {
		return nil // the connection ends with this process
	}
	p.log.Error("unmounting", "cause", context.Cause(ctx))
	if err := k.unmount(st); err != nil {
		return err
	}
	select {
	case err := <-ended:
		return err
	case <-time.After(st.Start.Linger):
		return errOrphan
	}
}

// unmount unmounts the file system if it is still mounted.
func (k *fdSet) unmount(st mountState) error {
	if !k.mounted(st) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), unmountWait)
	defer cancel()
	_, err := lazyfs.Unmount(ctx, st.Start.Dir)
	return err
}

// listen handles messages from the parent, and restarts the parent if it dies.
func (p *serverProcess) listen() {
	conn := p.parent
	for {
		m, files, err := conn.read()
		if err != nil {
			_ = conn.Close()
			if p.fds == nil || !p.established {
				p.end(errOrphan)
				return
			}
			if conn, err = p.restartParent(); err != nil {
				p.end(fmt.Errorf("%w: %w", errOrphan, err))
				return
			}
			continue
		}
		switch m.Kind {
		case kindServe:
			if p.fds == nil {
				if p.fds, err = unpack(m, files); err != nil {
					p.end(err)
					return
				}
			} else {
				closeAll(files)
				p.established = true
			}
			p.serve <- p.fds
		case kindReady:
			p.established = true
		case kindEnd:
			p.end(errShutdown)
			return
		case kindHere: // from a parent that this server started
		default:
			closeAll(files)
		}
	}
}

// restartParent replaces a dead parent, and returns when the new one has taken over. Serving continues meanwhile.
func (p *serverProcess) restartParent() (*pipe, error) {
	deadline, wait := time.Now().Add(adoptWait), 100*time.Millisecond
	for {
		if _, err := p.fds.recordDeath(roleParent); err != nil {
			return nil, err
		}
		p.log.Warn("the parent died, starting another")
		conn, err := replaceParent("", p.start.Dir, os.Stderr, p.fds, message{Kind: kindAdopt, PID: os.Getpid()}, time.Until(deadline))
		if err == nil {
			p.mu.Lock()
			p.parent = conn
			p.mu.Unlock()
			return conn, nil
		}
		p.log.Error("start a parent", "error", err)
		if time.Now().Add(wait).After(deadline) {
			return nil, fmt.Errorf("restart failed for %v: %w", adoptWait, err)
		}
		time.Sleep(wait)
		wait = min(2*wait, 2*time.Second)
	}
}

func mapSlots(f *os.File) (*lazyfs.Slots, error) {
	mem, err := unix.Mmap(int(f.Fd()), 0, lazyfs.SlotsSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the memory for requests: %w", err)
	}
	return lazyfs.NewSharedSlots(mem)
}

// mapModes maps the memory for lazyfs.Config.Modes. A mount created by a version without passthrough neither has nor
// needs it.
func mapModes(f *os.File) ([]byte, error) {
	if st, err := f.Stat(); err != nil || st.Size() < modesOffset+lazyfs.ModesSize {
		return nil, err
	}
	const skip = modesOffset % largestPage // modesOffset is part of the format, and a mapping must start on a page
	mem, err := unix.Mmap(int(f.Fd()), modesOffset-skip, skip+lazyfs.ModesSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map the table of open modes: %w", err)
	}
	return mem[skip:], nil
}
