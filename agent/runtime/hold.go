package runtime

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// holdName as os.Args[0] makes this program hold namespaces for others to join.
const holdName = "muster-hold"

// A Holding is a root that other processes enter: user and mount namespaces of the caller's own, in which a tree that is mounted already is
// the root. They exist while a process is in them, or somebody has opened /proc/PID/ns/user and mnt of Pid, and leave nothing behind.
type Holding struct {
	Pid     int
	process *os.Process
	wire    *wire
	done    chan error
	layer   *share   // nil without HoldOptions.Layer
	scratch *scratch // nil if the layer is not in one
	limit   Limit
}

// HoldOptions say what the root is made of, besides the host's /dev, /proc and /sys.
type HoldOptions struct {
	Tree         string   // a mounted root file system; if empty, the host's root is used, and only Covers and FileCovers apply
	Binds        []Bind   // shown in it, those beneath others after these
	Optional     []string // paths of the host shown at the same place where they are there
	ReadOnly     bool
	WritableSize int64
	Drivers      Drivers
	RemapRoot    bool   // the user appears as root
	Workdir      string // created if it is missing
	// Layer is a node-local directory that keeps what is written, in place of memory. Holdings that are open at the
	// same time share it, so each must stay open for as long as processes use its root.
	Layer string
	// Scratch is a directory for a temporary layer, on kernels that need one on disk; /tmp is the second choice. The
	// caller must then obey MustStay.
	Scratch string `json:",omitempty"`
	// Caches stay writable in a read-only root, as /tmp and /var/tmp do. A relative path starts at the home directory.
	Caches []string `json:",omitempty"`
	// Home is created if it is missing and the root allows that.
	Home string `json:",omitempty"`
	// Covers are mounted over directories of the host, before the sources of Binds and Optional are opened.
	Covers []Bind `json:",omitempty"`
	// FileCovers are like Covers, but mount each file of the source over the matching file of the target, instead of hiding the whole
	// target directory.
	FileCovers []Bind `json:",omitempty"`
}

// Hold makes a Holding for the calling user, who is not root. It sees the host's processes, network and devices; what is written outside of
// binds goes into memory. ctx bounds Hold only.
func Hold(ctx context.Context, o HoldOptions) (*Holding, error) {
	return hold(ctx, holdSetup{Options: o})
}

func hold(ctx context.Context, setup holdSetup) (*Holding, error) {
	h, err := startHolder(setup.Options.RemapRoot)
	if err != nil {
		return nil, err
	}
	if err := h.setup(ctx, setup); err != nil {
		h.Close()
		return nil, err
	}
	return h, nil
}

func startHolder(remapRoot bool) (*Holding, error) {
	front, socket, err := pair()
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	cmd := &exec.Cmd{
		Path: selfExe, Args: []string{holdName, strconv.Itoa(firstExtra)}, Stderr: os.Stderr, ExtraFiles: []*os.File{socket},
		SysProcAttr: &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS},
	}
	uid, gid := os.Geteuid(), os.Getegid()
	if remapRoot {
		uid, gid = 0, 0
	}
	withUserNamespace(cmd.SysProcAttr, uid, gid)
	if err := cmd.Start(); err != nil {
		_ = front.Close()
		return nil, namespaceError(err)
	}
	h := &Holding{Pid: cmd.Process.Pid, process: cmd.Process, wire: front, done: make(chan error, 1)}
	go func() { h.done <- cmd.Wait(); close(h.done) }()
	return h, nil
}

// holdSetup is the first message to a holder. It carries the overlay if another Holding has mounted the layer.
type holdSetup struct {
	Options HoldOptions
	Caller  account
	Sample  bool // use sampleTree in place of Options.Tree
}

func (h *Holding) setup(ctx context.Context, setup holdSetup) (err error) {
	o := setup.Options
	if o.Scratch != "" && !o.ReadOnly { // a step's temporary directories are the host's
		h.scratch = newScratch(o, o.Scratch, privateDir)
	}
	var overlay *os.File
	if o.Layer != "" {
		if h.layer, overlay, err = joinLayer(ctx, o.Layer); err != nil {
			return fmt.Errorf("writable layer: %w", err)
		}
		defer overlay.Close()
	}
	setup.Caller = callerAccount(ctx)
	m, err := h.wire.call(ctx, message{Hold: &setup, Scratch: h.scratch.path()}, overlay)
	h.limit = m.Limit
	if h.limit != NoLimit { // the kernel has refused the scratch directory
		h.scratch.Close()
		h.scratch = nil
	}
	if disconnected(err) {
		return fmt.Errorf("the process that holds the root file system exited: %w", err)
	}
	if err == nil && h.layer != nil {
		go h.layer.serve(func() (*os.File, error) { return requestClone(h.wire) })
	}
	return err
}

// joinLayer returns the overlay that uses dir, if there is one: two overlays must not have the same upper directory.
func joinLayer(ctx context.Context, dir string) (*share, *os.File, error) {
	var st unix.Stat_t
	if err := cmp.Or(os.MkdirAll(dir, 0o700), unix.Stat(dir, &st)); err != nil {
		return nil, nil, err
	}
	return rendezvousFor("layer", fmt.Sprint(st.Dev, st.Ino)).join(ctx)
}

// MustStay reports whether Close removes the writable layer, so that it must wait until no process uses the root.
func (h *Holding) MustStay() bool { return h.scratch != nil }

// Limit returns what the root cannot do on this kernel.
func (h *Holding) Limit() Limit { return h.limit }

// Close ends the process that holds. Whoever has joined stays.
func (h *Holding) Close() {
	defer h.scratch.Close()
	defer h.layer.Close()
	_ = h.wire.Close()
	_ = h.process.Kill() // it may hang in a directory of the host's that does not answer
	select {
	case <-h.done:
	case <-time.After(closeWait):
	}
}

// serveHold assembles the root file system, moves into it and stays until the front disconnects.
func (s *stage) serveHold() error {
	m, err := s.wire.receive()
	if err != nil || m.Hold == nil {
		return fmt.Errorf("no setup from the parent process: %v", err)
	}
	o := m.Hold.Options
	if err := coverHost(o); err != nil {
		return err
	}
	if o.Tree == "" && !m.Hold.Sample {
		if err := s.wire.send(message{Mounted: true}); err != nil {
			return err
		}
		_, _ = s.wire.receive() // until the front disconnects
		return nil
	}
	if o.RemapRoot {
		o.Binds = withoutHostAccounts(o.Binds)
	}
	o.Binds = append(hostBinds(slices.Concat(kernelAndResolver, o.Optional)), o.Binds...)
	s.role, s.user, s.caller, s.spec = holder, true, m.Hold.Caller, o
	s.o = Options{Binds: o.Binds, WritableSize: o.WritableSize}
	layer := ""
	if o.Layer != "" {
		dir, err := os.Open(o.Layer) // it may be below the directory that the private tmpfs is about to cover
		if err != nil {
			return err
		}
		defer dir.Close()
		layer = proc(dir)
	}
	if m.Hold.Sample {
		err = s.sampleTree()
	} else {
		err = s.adoptTree(o.Tree)
	}
	if err != nil {
		return err
	}
	s.openScratch(m.Scratch)
	if _, _, err := s.buildRoot(layer, m.file(0), ""); err != nil {
		return err
	}
	if err := s.pivot(); err != nil {
		return err
	}
	if err := s.wire.send(message{Mounted: true, Limit: s.limit}); err != nil {
		return err
	}
	serveClones(s.wire, "/")
	return nil
}

// kernelAndResolver is what every job step has of the host.
var kernelAndResolver = []string{"/dev", "/proc", "/sys", "/etc/resolv.conf", "/etc/hosts"}

// hostBinds mounts paths of the host at the same place, as far as this user can reach them. A path inside another comes
// with it.
func hostBinds(paths []string) (binds []Bind) {
	paths = slices.Clone(paths)
	slices.SortStableFunc(paths, func(a, b string) int { return strings.Count(a, "/") - strings.Count(b, "/") })
	var mounted []string
	for _, p := range paths {
		if hostpath.AnyContains(mounted, p) {
			continue
		}
		if _, err := fileType(unix.AT_FDCWD, p); err == nil {
			mounted = append(mounted, p)
			binds = append(binds, Bind{Source: p, Target: p, Optional: strings.HasPrefix(p, "/etc/")})
		}
	}
	return binds
}

// adoptTree separates the stage's mounts from the host's, and puts an image that is already mounted on s.tree.
func (s *stage) adoptTree(path string) error {
	tree, err := openPath(unix.AT_FDCWD, path, unix.O_DIRECTORY) // before the private tmpfs can cover it
	if err != nil {
		return &os.PathError{Op: "open the image", Path: path, Err: err}
	}
	defer tree.Close()
	if err := s.separate(); err != nil {
		return err
	}
	if err := s.private(); err != nil {
		return err
	}
	if err := mountFS(proc(tree), s.tree, "", unix.MS_BIND, ""); err != nil {
		return fmt.Errorf("bind mount of the image: %w", err)
	}
	return nil
}
