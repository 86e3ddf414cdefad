package hooks

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
)

const (
	// sourceScripts loads the environment of a SIF image, which is a directory of shell scripts.
	sourceScripts = `for f in "$MUSTER_ENV_SCRIPTS"/*.sh; do if [ -f "$f" ]; then . "$f"; fi; done; `
	// preferBash runs the script in $0. Environment scripts often use bash's syntax.
	preferBash = `if [ -x /bin/bash ]; then exec /bin/bash -c "$0" bash "$@"; fi; eval "$0"`
	// probe reports its PID and directory, and stays alive so that its environment can be read.
	probe = `printf '%s %s\n' "$$" "$(pwd)" >&3; read _ <&3`

	maxStartupLog = 16 << 10 // bytes shown
)

// startupCommand returns what has to run in the container before the tasks, as a prefix for another command.
func startupCommand(image origin.Config, entrypoint bool) []string {
	script := ""
	if dir, _ := lookupEnv(image.Env, "MUSTER_ENV_SCRIPTS"); dir != "" {
		script = sourceScripts
	}
	if !entrypoint || slices.Equal(image.Entrypoint, []string{""}) { // how a Dockerfile removes its base's
		image.Entrypoint = nil
	}
	if script == "" && len(image.Entrypoint) == 0 {
		return nil
	}
	return append([]string{"/bin/sh", "-c", preferBash, script + `exec "$@"`}, image.Entrypoint...)
}

// runStartup runs c.startup once in the root of the process holder, with a probe as its command, and gives the tasks
// the environment that the probe received. stop kills whatever the entrypoint started.
func (r *Runner) runStartup(ctx context.Context, s *step, c *container, holder int) (stop func(), err error) {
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

	cmd := exec.Command(c.startup[0], slices.Concat(c.startup[1:], []string{"/bin/sh", "-c", probe})...)
	scheduler := slices.DeleteFunc(slices.Clone(s.Environ), func(e string) bool {
		return !strings.HasPrefix(e, strings.ToUpper(s.Scheduler)+"_")
	})
	cmd.Env, cmd.Dir = slices.Concat(scheduler, c.env), cmp.Or(c.workdir, s.Dir, "/")
	cmd.Stdout, cmd.Stderr, cmd.ExtraFiles = log, log, []*os.File{theirs}
	// A Go program has threads and so cannot join a user namespace, but its child can create one and change its root.
	cmd.SysProcAttr = newUserNamespace(s.Options.RemapRoot)
	cmd.SysProcAttr.Chroot = fmt.Sprintf("/proc/self/fd/%d", root.Fd())
	if err := errors.Join(cmd.Start(), theirs.Close()); err != nil {
		_ = ours.Close()
		return nil, fmt.Errorf("the image's entrypoint and environment scripts need /bin/sh: %w", err)
	}
	stop = func() {
		_ = unix.Kill(-cmd.Process.Pid, unix.SIGKILL) // never reaped, so the ID is still its own
		_ = ours.Close()
	}
	env, dir, err := awaitProbe(ctx, ours, cmd.Process.Pid)
	if err != nil || s.Options.EntrypointLog {
		text, _ := io.ReadAll(io.NewSectionReader(log, 0, maxStartupLog))
		for line := range strings.Lines(string(text)) {
			r.tellUser("entrypoint: %s", line)
		}
	}
	if err != nil {
		stop()
		return nil, fmt.Errorf("the image's entrypoint did not run its arguments as a command: %w", err)
	}
	c.env = append(slices.DeleteFunc(env, func(e string) bool {
		name, _, _ := strings.Cut(e, "=")
		return slices.Contains(scheduler, e) || slices.Contains([]string{"", "_", "PWD", "OLDPWD", "SHLVL"}, name)
	}), s.keptEnv()...)
	if c.workdir != "" {
		c.workdir = dir
	}
	return stop, nil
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
