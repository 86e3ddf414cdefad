package runtime

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync/atomic"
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
	case os.Args[0] == holdName:
		stageMain((*stage).serveHold)
	case len(os.Args) == 2 && os.Args[0] == guardName:
		guardMain()
		os.Exit(0)
	case os.Args[0] == probeName:
		if err := probeMain(); err != nil {
			fmt.Fprintln(os.Stderr, "muster:", err)
			os.Exit(1)
		}
		os.Exit(0)
	case len(os.Args) == 3 && os.Args[1] == execFlag:
		if err := execMain(); err != nil {
			fmt.Fprintln(os.Stderr, "muster:", err)
		}
		os.Exit(1)
	}
}

// A role is what a stage does.
type role int

const (
	standalone role = iota // mounts the image and runs a command, as process 1 of a PID namespace
	mountOnly              // mounts the image for the ranks on a node
	rank                   // runs a command on that mount, in the host's PID namespace
	holder                 // keeps a root for a scheduler's tasks to enter
	viewer                 // mounts the image among the host's files, for other programs to join
)

// setup is the first message to a stage.
type setup struct {
	Options Options
	Role    role
	Caller  account
	Front   hostPID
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
	front    hostPID

	dir    string     // the private tmpfs
	tree   string     // the image, in dir
	root   string     // the container's root file system, in dir
	hidden *os.File   // the directory of the host that dir covers
	self   []*os.File // see openSelf

	sources   map[string]*os.File // of bind mounts, by path; optional ones may be missing
	noOverlay bool                // the root is the image's own mount
	covers    []*os.File          // the file systems of makeRoom
	scratch   *os.File            // the front's directory for the writable layer, if any
	upper     string              // the overlay's upper directory
	limit     Limit

	callerStreams []*os.File // the standard streams that the command inherits, by descriptor; nil for its own terminal
	streams       streamAccess
	watcher       *groupWatcher // nil if the command stays in the stage's group, or leads its own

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
	s.o, s.role, s.caller, s.front = m.Setup.Options, m.Setup.Role, m.Setup.Caller, m.Setup.Front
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
	// From here on files of the image are read, and they may never come.
	var target atomic.Pointer[commandGroup]
	go s.passSignals(&target)
	s.spec, s.jobDirs, s.command = m.Spec.Root, m.JobDirs, m.Spec.Command
	if m.Spec.JobDirs.NodeTmp {
		s.spec.Binds = append(s.nodeTmpBinds(s.command.Dir), s.spec.Binds...)
	}
	if s.spec.RemapRoot {
		s.o.Runtime = builtin.name // see spawn
		s.spec.Binds, s.jobDirs = withoutHostAccounts(s.spec.Binds), append(s.jobDirs, "/root")
	}
	if err := s.openSources(s.spec.Binds); err != nil {
		return err
	}
	defer s.software.release()
	s.openScratch(m.Scratch)
	p, err := s.resolve(m.Spec.Command)
	if err != nil {
		return err
	}
	wantsNote := s.o.hasTerminal() || s.spec.RemapRoot // other scripts and ranks would repeat it in every log
	if s.limit != NoLimit && wantsNote {
		fmt.Fprintln(os.Stderr, "muster: note:", s.limit)
	}
	if s.role == standalone {
		usePIDRange(s.front)
	}
	if err := s.setUpTerminal(&p); err != nil {
		return err
	}
	s.streams.grant(p, s.callerStreams)
	layer := snapshotLayer(s.upper, p.Dir)
	defer layer.close()
	r, err := s.launch(p)
	if err != nil {
		return err
	}
	group := newCommandGroup(r.pid, p.JobControl)
	target.Store(group)
	status, err := s.awaitCommand(p, r, group)
	if err != nil {
		return err
	}
	group.finish(unix.Signal(status.Signal))
	// If the command has failed, report its exit code even if the permissions of its standard streams cannot be restored.
	err = s.streams.revoke()
	if err != nil && status.Code == 0 {
		return err
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster:", err)
	}
	s.software.release() // the front may end this process once it has the status
	return s.wire.send(message{Exited: &status, Discarded: layer.describeChanges(p.Env)})
}

// awaitCommand tells the front that the command has started, and waits for its end.
func (s *stage) awaitCommand(p process, r running, group *commandGroup) (status exited, err error) {
	announce := func(files ...*os.File) error {
		defer r.drop()
		return s.wire.send(message{Started: &started{r.pid, r.terminal != nil}}, append([]*os.File{r.terminal}, files...)...)
	}
	var reports *os.File
	if s.watcher != nil {
		defer func() { group.noteWatched(s.watcher.stop()) }()
		if p.SharesTerminal {
			reports = s.watcher.reports
		} else { // the signals of a second terminal do not concern the caller
			go func() { _, _ = io.Copy(io.Discard, s.watcher.reports) }()
		}
	}
	if p.JobControl { // the command must not run before the front has given it the terminal
		err = announce(r.helper, reports)
	}
	if err == nil {
		err = awaitExec(r.helper)
	}
	if err == nil && !p.JobControl {
		err = announce()
	}
	if err != nil {
		return status, err
	}
	return reap(r)
}

// passSignals sends what the front asks for to target, and ends the process, and with it the namespaces,
// when the front closes the socket. The front has signals for it from Started on.
func (s *stage) passSignals(target *atomic.Pointer[commandGroup]) {
	for {
		m, err := s.wire.receive()
		if err != nil {
			s.exit(1)
		}
		switch group := target.Load(); {
		case group == nil:
		case m.LeaveSession:
			s.leaveSession(group.id)
		case m.Signal > 0:
			group.forward(unix.Signal(m.Signal))
		}
	}
}

// prepare takes the stage's mounts away from the host's, and makes the private tmpfs.
func (s *stage) prepare() (err error) {
	if s.self, err = openSelf(); err != nil {
		return err
	}
	if err := s.separate(); err != nil {
		return err
	}
	if s.role != standalone {
		return errors.Join(unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0), s.private())
	}
	// Runtimes look up their children in /proc, so it must show this PID namespace. In a user namespace
	// beneath a container the kernel may refuse; then only runtimes that do not care will work.
	if err := mountFS("proc", "/proc", "proc", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil && !s.user {
		return fmt.Errorf("mounting /proc: %w", err)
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
	for _, d := range []string{"tree", "root", "bare", "bundle", "state"} {
		if err := os.Mkdir(filepath.Join(s.dir, d), 0o755); err != nil {
			return err
		}
	}
	s.tree, s.root = filepath.Join(s.dir, "tree"), filepath.Join(s.dir, "root")
	return nil
}

// reveal makes paths of the host that the private tmpfs covers visible again, for runtimes and hooks installed there.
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
