package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A Mount mounts an empty FUSE connection on dir and returns its descriptor. The stage calls it.
type Mount func(ctx context.Context, dir string, o Options) (*os.File, error)

// Inside must be the first call in main. It does not return if this process is a stage.
func Inside(mount Mount) {
	if os.Args[0] == insideName {
		stageMain(func(s *stage) error { return s.serve(mount) })
	}
}

// These helper processes need only this package. Initializing the rest of the program would take longer than their work.
func init() {
	switch {
	case os.Args[0] == insideName:
		runtime.LockOSThread() // the death signal belongs to the main thread
	case os.Args[0] == holdName:
		stageMain((*stage).serveHold)
	case os.Args[0] == probeName:
		if err := probeMain(); err != nil {
			fmt.Fprintln(os.Stderr, "muster:", err)
			os.Exit(1)
		}
		os.Exit(0)
	}
}

// A role is what a stage does.
type role int

const (
	standalone role = iota // mounts the image and runs a command
	mountOnly              // mounts the image for the ranks on a node
	rank                   // runs a command on that mount
	holder                 // keeps a root for a scheduler's tasks to enter
	viewer                 // mounts the image among the host's files, for other programs to join
)

func (r role) runsCommand() bool { return r == standalone || r == rank }

// setup is the first message to a stage.
type setup struct {
	Options Options
	Role    role
	Caller  account
	HasTTY  bool   // the caller has a controlling terminal
	Nohup   bool   // the caller ignores SIGHUP
	Dir     string // the mount point of a viewer's image; empty if it has none
	Link    string // the path at which a viewer creates a symbolic link to Dir; may be empty
}

// A stage is the process that owns a container's mount namespace.
type stage struct {
	wire     *wire
	o        Options     // what is known before the image is
	spec     HoldOptions // what buildRoot makes
	role     role
	user     bool // in a user namespace
	uid, gid int
	caller   account
	hasTTY   bool
	nohup    bool

	dir    string   // the private tmpfs
	tree   string   // the image, in dir
	root   string   // the container's root file system, in dir
	hidden *os.File // the directory of the host that dir covers

	sources   map[string]*os.File // of bind mounts, by path; optional ones may be missing
	noOverlay bool                // the root is the image's own mount
	covers    []*os.File          // the file systems of makeRoom
	scratch   *os.File            // the front's directory for the writable layer, if any
	limit     Limit

	streams  streamAccess
	relay    relay
	released chan struct{} // closed when the front is done with the container, and leaves it to the remaining processes

	// See hiddenSoftware. A job step has none of these.
	jobDirs  []string
	command  Command
	software softwareMounts
}

// privateDir is covered by the private tmpfs, in the stage's mount namespace only.
const privateDir = "/tmp"

// defaultUmask is Docker's. It applies to the command and to the mount points, whatever the caller's umask is.
const defaultUmask = 0o022

// stageMain runs serve, reports its error to the front and exits.
func stageMain(serve func(*stage) error) {
	w, err := parentWire()
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster:", err)
		os.Exit(1)
	}
	// A signal to the terminal or to the whole job is meant for the command.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT,
		syscall.SIGTSTP, syscall.SIGTTIN, syscall.SIGTTOU, syscall.SIGPIPE)
	inherited() // keeps the command's descriptors from hooks
	unix.Umask(defaultUmask)
	s := &stage{wire: w, uid: os.Geteuid(), gid: os.Getegid(), user: os.Geteuid() != 0}
	if err := serve(s); err != nil {
		_ = w.send(message{Failed: asFailure(blameAppArmor(err))})
		s.exit(1)
	}
	s.exit(0)
}

func (s *stage) serve(mount Mount) error {
	m, err := s.wire.receive()
	if err != nil || m.Setup == nil {
		return fmt.Errorf("no setup from the parent process: %v", err)
	}
	s.o, s.role, s.caller = m.Setup.Options, m.Setup.Role, m.Setup.Caller
	s.hasTTY, s.nohup = m.Setup.HasTTY, m.Setup.Nohup
	if s.role == viewer {
		return s.serveView(mount, m.Setup.Dir, m.Setup.Link)
	}
	if err := s.prepare(); err != nil {
		return err
	}
	var device *os.File
	if s.role == rank {
		err = attachClone(m.file(0), s.tree)
	} else {
		device, err = mount(context.Background(), s.tree, s.o)
	}
	if err != nil {
		return fmt.Errorf("mounting the image: %w", err)
	}
	err = s.wire.send(message{Mounted: true}, device)
	_ = device.Close()
	if err != nil {
		return err
	}
	if s.role == mountOnly {
		serveClones(s.wire, s.tree)
		return nil
	}
	return s.runCommand()
}

// runCommand runs the command that the front sends and reports its exit code.
func (s *stage) runCommand() error {
	m, err := s.wire.receive()
	if err != nil {
		return err // the front went away
	}
	if m.Spec == nil {
		return errors.New("no command from the parent process")
	}
	// From here on files of the image are read, and they may never come. followFront replaces the death signal.
	_ = unix.Prctl(unix.PR_SET_PDEATHSIG, 0, 0, 0, 0)
	s.released = make(chan struct{})
	go s.followFront()
	s.spec, s.jobDirs, s.command = m.Spec.Root, m.JobDirs, m.Spec.Command
	rootMayInstall := !s.user && !s.spec.ReadOnly
	if s.spec.RemapRoot || rootMayInstall {
		s.spec.Binds = withoutHostAccounts(s.spec.Binds)
	}
	if s.spec.RemapRoot {
		s.jobDirs = append(s.jobDirs, "/root")
	}
	if err := s.openSources(s.spec.Binds); err != nil {
		return err
	}
	s.openScratch(m.Scratch)
	p, err := s.resolve(m.Spec.Command)
	if err != nil {
		return err
	}
	wantsNote := s.o.hasTerminal() || s.spec.RemapRoot // other scripts and ranks would repeat it in every log
	if s.limit != NoLimit && wantsNote {
		fmt.Fprintln(os.Stderr, "muster: note:", s.limit)
	}
	kept, err := s.cloneRoot()
	if err != nil {
		return err
	}
	status, err := s.execute(p)
	if err != nil {
		return err
	}
	// If the command has failed, report its exit code even if the permissions of its standard streams cannot be restored.
	err = s.streams.revoke()
	if err != nil && status.Code == 0 {
		return err
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster:", err)
	}
	if s.o.KeepRoot && status.Code == 0 {
		awaitWriters()
	}
	if !reapChildren() || s.lendsTerminal(p) { // the stage's exit kills any remaining processes
		s.software.release() // the caller may look at its directories once it has the status
		return s.wire.send(message{Exited: &status}, kept...)
	}
	releaseCallerFiles()
	_ = s.wire.send(message{Exited: &status, Remain: true}, kept...)
	<-s.released
	awaitOrphans()
	removeScratch(m.file(0), m.Scratch)
	return nil
}

// execute starts p, tells the front, and waits for p's end.
func (s *stage) execute(p process) (exited, error) {
	streams, master, err := s.setUpTerminal(&p)
	if err != nil {
		return exited{}, err
	}
	s.streams.grant(p, streams)
	s.relay.watch()
	pid, err := s.launch(p, streams)
	if err != nil {
		return exited{}, err
	}
	s.relay.setCommand(pid, p.OwnSession)
	defer s.relay.setCommand(0, false)
	err = s.wire.send(message{Started: &started{p.OwnSession}}, master)
	if p.OwnTerminal {
		closeFiles([]*os.File{master, streams[unix.Stdin]})
	}
	if err != nil {
		return exited{}, err
	}
	return s.reap(pid, p)
}

// followFront passes on the front's signals. If the front gives up or is killed, the container ends.
func (s *stage) followFront() {
	for {
		m, err := s.wire.receive()
		switch {
		case err != nil:
			s.exit(1)
		case m.Remain:
			close(s.released)
			return
		default:
			s.relay.forward(unix.Signal(m.Signal))
		}
	}
}

// removeScratch removes the scratch directory of a front that has exited. dir is that directory, or nil.
func removeScratch(dir *os.File, path string) {
	if dir == nil {
		return
	}
	if parent, err := openPath(int(dir.Fd()), "..", 0); err == nil {
		defer parent.Close()
		_ = RemoveLayer(filepath.Join(proc(parent), filepath.Base(path))) // the next sweep tries again
	}
}

// prepare takes the stage's mounts away from the host's, and makes the private tmpfs.
func (s *stage) prepare() error {
	if err := s.separate(); err != nil {
		return err
	}
	if !s.o.PrivatePIDs {
		return errors.Join(unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0), s.private())
	}
	// Device hooks and nested user namespaces look up processes in /proc, so it must show this PID namespace.
	if err := mountFS("proc", "/proc", "proc", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
		return fmt.Errorf("mounting /proc for a PID namespace, which fails where parts of the node's /proc are covered or read-only: %w", err)
	}
	return s.private()
}

// separate ends the sharing of mounts with the host, and opens the sources of binds.
func (s *stage) separate() error {
	// Slave, not private: what the host unmounts is not kept alive by us.
	if err := mountFS("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
		return fmt.Errorf("%w: mount namespace: %w", ErrUnsupported, err)
	}
	if err := leaveInitramfs(); err != nil {
		return err
	}
	// Open before anything is mounted over anything: paths mean what they mean to the caller.
	return s.openSources(s.o.Binds)
}

// openSources opens the sources of binds that are not open yet.
func (s *stage) openSources(binds []Bind) error {
	if s.sources == nil {
		s.sources = map[string]*os.File{}
	}
	for _, b := range binds {
		if b.Tmpfs || s.sources[b.Source] != nil {
			continue
		}
		source, err := hostpath.Abs(b.Source)
		if err != nil {
			return fmt.Errorf("bind %s: %w", b, err)
		}
		f, err := s.openOnHost(source)
		if err == nil {
			s.sources[b.Source] = f
		} else if !b.Optional {
			return fmt.Errorf("bind %s: %w", b, err)
		}
	}
	return nil
}

// openScratch opens the front's scratch directory. Without it, the layer is in memory.
func (s *stage) openScratch(path string) {
	if path != "" {
		s.scratch, _ = s.openOnHost(path)
	}
}

// openOnHost opens a path of the host, even one that the private tmpfs covers.
func (s *stage) openOnHost(path string) (*os.File, error) {
	if s.hidden != nil && hostpath.Contains(s.dir, path) {
		return openPath(int(s.hidden.Fd()), "."+strings.TrimPrefix(path, s.dir), 0)
	}
	return os.OpenFile(path, unix.O_PATH|unix.O_CLOEXEC, 0)
}

// private mounts the private tmpfs.
func (s *stage) private() error {
	s.dir = privateDir
	s.hidden, _ = openPath(unix.AT_FDCWD, s.dir, 0) // if it is missing, the mount fails
	options := "mode=0755"
	if s.o.WritableSize > 0 {
		options += fmt.Sprintf(",size=%d", s.o.WritableSize)
	}
	if err := mountFS("muster-run", s.dir, "tmpfs", unix.MS_NODEV, options); err != nil {
		return fmt.Errorf("mounting a tmpfs: %w", err)
	}
	for _, d := range []string{"tree", "root", "bundle"} {
		if err := os.Mkdir(filepath.Join(s.dir, d), 0o755); err != nil {
			return err
		}
	}
	s.tree, s.root = filepath.Join(s.dir, "tree"), filepath.Join(s.dir, "root")
	return nil
}

// reveal makes paths of the host that the private tmpfs covers visible again, for hooks installed there.
// Whatever cannot be revealed is reported as missing when it is used.
func (s *stage) reveal(paths ...string) {
	for _, path := range paths {
		rest, ok := strings.CutPrefix(path, s.dir+"/")
		if !ok {
			continue
		}
		top, _, _ := strings.Cut(rest, "/")
		if _, err := os.Lstat(filepath.Join(s.dir, top)); err == nil {
			continue
		}
		if f, err := openPath(int(s.hidden.Fd()), top, 0); err == nil {
			_ = bindInto(s.dir, f, top, 0)
			_ = f.Close()
		}
	}
}
