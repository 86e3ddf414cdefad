package step

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
)

const (
	// probe reports its PID and directory, and stays alive so that its environment can be read.
	probe = `printf '%s %s\n' "$$" "$(pwd)" >&3; read _ <&3`

	maxStartupLog = 16 << 10 // bytes shown
)

// runStartup performs spec.Startup in the root of the process holder, and gives the tasks the resulting environment. stop
// kills whatever it has started. Only the login shell is optional: an image need not have one.
func (r *Hooks) runStartup(ctx context.Context, s *step, spec *runtime.Spec, holder int) (stop func(), err error) {
	stop, err = r.probeStartup(ctx, s, spec, holder)
	if err == nil || ctx.Err() != nil || !spec.Startup.Login {
		return stop, err
	}
	hasShell := !errors.Is(err, errNoShell)
	if hasShell && len(spec.Startup.Entrypoint) > 0 && r.loginWorks(ctx, s, *spec, holder) {
		return nil, err // the entrypoint has failed, and must not run twice
	}
	spec.Startup.Login = false
	stop = func() {}
	if len(spec.Startup.Entrypoint) > 0 || runtime.Getenv(spec.Command.Env, runtime.ScriptsVariable) != "" {
		if stop, err = r.probeStartup(ctx, s, spec, holder); err != nil {
			return nil, err
		}
	}
	if hasShell {
		r.plugin.say("the login shell exited while it read /etc/profile or ~/.profile, so tasks lack the variables that those set")
	}
	return stop, nil
}

// loginWorks reports whether the startup succeeds without the entrypoint.
func (r *Hooks) loginWorks(ctx context.Context, s *step, spec runtime.Spec, holder int) bool {
	startup := *spec.Startup
	startup.Entrypoint, spec.Startup = nil, &startup
	stop, err := r.probeStartup(ctx, s, &spec, holder)
	if err == nil {
		stop()
	}
	return err == nil
}

var shellVariable = regexp.MustCompile(`^[A-Za-z_]\w*=`)

var errNoShell = errors.New("the image's entrypoint and environment scripts need /bin/sh")

// probeStartup runs spec.Startup once, with a probe as its command, and copies what the probe has received to spec.
func (r *Hooks) probeStartup(ctx context.Context, s *step, spec *runtime.Spec, holder int) (stop func(), err error) {
	root, err := os.Open(fmt.Sprintf("/proc/%d/root", holder))
	if err != nil {
		return nil, err
	}
	defer root.Close()
	logFD, err := unix.MemfdCreate("entrypoint-log", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	log := os.NewFile(uintptr(logFD), "entrypoint log")
	defer log.Close()
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	ours, theirs := os.NewFile(uintptr(pair[0]), "probe"), os.NewFile(uintptr(pair[1]), "probe")

	scheduler := slices.DeleteFunc(slices.Clone(s.Environ), func(e string) bool {
		name, _, _ := strings.Cut(e, "=")
		return !strings.HasPrefix(name, strings.ToUpper(s.Scheduler)+"_") && name != "USER" && name != "LOGNAME"
	})
	c := spec.Startup.Wrap(runtime.Command{Args: []string{"/bin/sh", "-c", probe}, Env: slices.Concat(scheduler, spec.Command.Env)})
	cmd := exec.Command(c.Args[0], c.Args[1:]...)
	cmd.Env, cmd.Dir = c.Env, cmp.Or(spec.Root.Workdir, ifVisible(root, s.Dir), "/")
	cmd.Stdout, cmd.Stderr, cmd.ExtraFiles = log, log, []*os.File{theirs}
	// A Go program has threads and so cannot join a user namespace, but its child can create one and change its root.
	cmd.SysProcAttr = newUserNamespace(s.Options.RemapRoot)
	cmd.SysProcAttr.Chroot = fmt.Sprintf("/proc/self/fd/%d", root.Fd())
	if err := errors.Join(cmd.Start(), theirs.Close()); err != nil {
		_ = ours.Close()
		return nil, fmt.Errorf("%w: %w", errNoShell, err)
	}
	stop = func() {
		_ = unix.Kill(-cmd.Process.Pid, unix.SIGKILL) // never reaped, so the ID is still its own
		_ = ours.Close()
	}
	env, dir, err := awaitProbe(ctx, ours, cmd.Process.Pid)
	if err != nil || s.Options.EntrypointLog {
		text, _ := io.ReadAll(io.NewSectionReader(log, 0, maxStartupLog))
		for line := range strings.Lines(string(text)) {
			r.plugin.say("entrypoint: %s", line)
		}
	}
	if err != nil {
		stop()
		return nil, fmt.Errorf("the image's entrypoint did not run its arguments as a command: %w", err)
	}
	env = append(slices.DeleteFunc(slices.Clone(spec.Command.Env), shellVariable.MatchString), env...) // dash drops others
	spec.Command.Env = append(slices.DeleteFunc(env, func(e string) bool {
		name, _, _ := strings.Cut(e, "=")
		return slices.Contains(scheduler, e) || slices.Contains([]string{"", "_", "PWD", "OLDPWD", "SHLVL"}, name)
	}), spec.Startup.Overrides...) // the entrypoint may have changed them
	if spec.Root.Workdir != "" {
		spec.Root.Workdir = dir
	}
	return stop, nil
}

// ifVisible returns dir, or "" if a mount hides it in root.
func ifVisible(root *os.File, dir string) string {
	_, err := os.Lstat(root.Name() + dir)
	if errors.Is(err, os.ErrNotExist) {
		return ""
	}
	return dir
}

// awaitProbe returns the probe's environment and directory. It fails if the entrypoint exits first.
func awaitProbe(ctx context.Context, socket *os.File, entrypoint int) (env []string, dir string, err error) {
	report := make(chan string, 2)
	go func() {
		line, _ := bufio.NewReader(io.LimitReader(socket, 2*unix.PathMax)).ReadString('\n')
		report <- strings.TrimSuffix(line, "\n")
	}()
	go func() { // its background processes may keep the socket open
		if unix.Waitid(unix.P_PID, entrypoint, new(unix.Siginfo), unix.WEXITED|unix.WNOWAIT, nil) == nil {
			report <- ""
		}
	}()
	select {
	case <-ctx.Done():
		return nil, "", ctx.Err()
	case line := <-report:
		pid, dir, _ := strings.Cut(line, " ")
		if _, err := strconv.Atoi(pid); err != nil {
			return nil, "", errors.New("it exited early; run the step without the entrypoint option")
		}
		b, err := os.ReadFile("/proc/" + pid + "/environ")
		return strings.Split(string(b), "\x00"), dir, err
	}
}

// newUserNamespace starts a child in its own process group and user namespace, as the same user or mapped to root.
func newUserNamespace(asRoot bool) *syscall.SysProcAttr {
	mapping := func(id int) []syscall.SysProcIDMap {
		if asRoot {
			return []syscall.SysProcIDMap{{HostID: id, Size: 1}}
		}
		return []syscall.SysProcIDMap{{ContainerID: id, HostID: id, Size: 1}}
	}
	return &syscall.SysProcAttr{
		Setpgid: true, Cloneflags: unix.CLONE_NEWUSER, UidMappings: mapping(os.Geteuid()), GidMappings: mapping(os.Getegid()),
	}
}
