package runtime

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/moby/sys/mountinfo"
	specs "github.com/opencontainers/runtime-spec/specs-go"
	"golang.org/x/sys/unix"
)

// ociVersion is the version of the runtime specification that bundles declare. They use nothing newer.
const ociVersion = "1.0.2"

func ociBind(source, target string, options ...string) specs.Mount {
	return specs.Mount{Destination: target, Type: "bind", Source: source, Options: append([]string{"rbind"}, options...)}
}

func mapToRoot(id int) []specs.LinuxIDMapping {
	return []specs.LinuxIDMapping{{HostID: uint32(id), Size: 1}}
}

// writeBundle writes config.json and returns its directory.
func (s *stage) writeBundle(spec specs.Spec) (string, error) {
	b, err := json.Marshal(spec)
	if err != nil {
		return "", err
	}
	dir := filepath.Join(s.dir, "bundle")
	return dir, os.WriteFile(filepath.Join(dir, "config.json"), b, 0o600)
}

// containerCapabilities are docker's default ones, less CAP_MKNOD: no device cgroup guards the devices.
var containerCapabilities = map[int]string{
	unix.CAP_CHOWN: "CAP_CHOWN", unix.CAP_DAC_OVERRIDE: "CAP_DAC_OVERRIDE", unix.CAP_FOWNER: "CAP_FOWNER", unix.CAP_FSETID: "CAP_FSETID",
	unix.CAP_KILL: "CAP_KILL", unix.CAP_SETGID: "CAP_SETGID", unix.CAP_SETUID: "CAP_SETUID", unix.CAP_SETPCAP: "CAP_SETPCAP",
	unix.CAP_NET_BIND_SERVICE: "CAP_NET_BIND_SERVICE", unix.CAP_NET_RAW: "CAP_NET_RAW", unix.CAP_SYS_CHROOT: "CAP_SYS_CHROOT",
	unix.CAP_AUDIT_WRITE: "CAP_AUDIT_WRITE", unix.CAP_SETFCAP: "CAP_SETFCAP",
}

// ociSpec is the config.json for p. The root is complete: no mount is left to the runtime but one of /dev
// on itself, which tells it not to make devices. There is no PID namespace: the stage's is used, so
// that a signal ends a command that does not handle it, as outside, which it would not do to process 1.
func (s *stage) ociSpec(p process) specs.Spec {
	spec := specs.Spec{
		Version: ociVersion,
		Process: &specs.Process{
			Terminal: s.o.Terminal,
			User:     specs.User{UID: uint32(p.UID), GID: uint32(p.GID), Umask: new(uint32(p.Umask))},
			Args:     p.Args,
			Env:      p.Env,
			Cwd:      p.Dir,
		},
		Root:   &specs.Root{Path: s.root, Readonly: s.spec.ReadOnly},
		Mounts: []specs.Mount{ociBind(filepath.Join(s.root, "dev"), "/dev")},
		Linux: &specs.Linux{
			Namespaces:    []specs.LinuxNamespace{{Type: specs.MountNamespace}},
			MaskedPaths:   []string{"/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/timer_list", "/proc/sched_debug", "/sys/firmware"},
			ReadonlyPaths: []string{"/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"},
		},
	}
	if s.o.Terminal {
		// Whoever sets it later is too late for a command that asks at once.
		if ws, err := unix.IoctlGetWinsize(int(os.Stdin.Fd()), unix.TIOCGWINSZ); err == nil {
			spec.Process.ConsoleSize = &specs.Box{Height: uint(ws.Row), Width: uint(ws.Col)}
		}
	}
	if s.user {
		// The only identity there is; runc insists on being root of its user namespace.
		spec.Linux.Namespaces = append(spec.Linux.Namespaces, specs.LinuxNamespace{Type: specs.UserNamespace})
		spec.Linux.UIDMappings = mapToRoot(s.uid)
		spec.Linux.GIDMappings = mapToRoot(s.gid)
		spec.Process.User.UID, spec.Process.User.GID = 0, 0
		spec.Process.NoNewPrivileges = true
		spec.Process.Capabilities = &specs.LinuxCapabilities{}
		return spec
	}
	names := slices.Sorted(maps.Values(containerCapabilities))
	spec.Process.Capabilities = &specs.LinuxCapabilities{Bounding: names, Permitted: names, Effective: names}
	for _, g := range p.Groups {
		spec.Process.User.AdditionalGids = append(spec.Process.User.AdditionalGids, uint32(g))
	}
	return spec
}

func (s *stage) startRunc(binary string, p process) (running, error) {
	// As if rootless, so that cgroups it may not make are no error.
	return s.startOCI(binary, p, "--rootless=true")
}

func (s *stage) startCrun(binary string, p process) (running, error) {
	// crun refuses the two hierarchies of a hybrid host, also when it is to leave both alone.
	if _, err := os.Stat("/sys/fs/cgroup/unified/cgroup.procs"); err == nil {
		_ = unix.Mount("/sys/fs/cgroup/unified", "/sys/fs/cgroup", "", unix.MS_BIND, "")
	}
	return s.startOCI(binary, p, "--cgroup-manager=disabled")
}

// startOCI lets an OCI runtime start p detached: then the command's process is the stage's child, and
// nothing stands between the command and its signals and exit code.
func (s *stage) startOCI(binary string, p process, global ...string) (r running, err error) {
	if !utf8.ValidString(strings.Join(slices.Concat(p.Args, p.Env, []string{p.Dir}), " ")) {
		return r, fmt.Errorf("%s cannot pass arguments or variables that are not UTF-8: use --runtime builtin", binary)
	}
	if err := hideCgroups(); err != nil {
		return r, err
	}
	bundle, err := s.writeBundle(s.ociSpec(p))
	if err != nil {
		return r, err
	}
	// The runtime preserves only a contiguous range of descriptors.
	null, err := os.Open(os.DevNull)
	if err != nil {
		return r, err
	}
	defer null.Close()
	var files descriptors
	for _, f := range inherited() {
		files = append(files, cmp.Or(f, null))
	}
	log, pidFile := filepath.Join(bundle, "log"), filepath.Join(bundle, "pid")
	args := append(global, "--root", filepath.Join(s.dir, "state"), "--log", log, "--log-format", "json",
		"run", "--detach", "--bundle", bundle, "--pid-file", pidFile, "--preserve-fds", strconv.Itoa(len(files)))
	received := make(chan *os.File, 1)
	if s.o.Terminal {
		path := filepath.Join(bundle, "console")
		console, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
		if err != nil {
			return r, err
		}
		defer console.Close()
		args = append(args, "--console-socket", path)
		go func() { received <- receiveConsole(console) }()
	}
	cmd := exec.Command(binary, append(args, "muster")...)
	cmd.Env, cmd.ExtraFiles = s.runtimeEnv(), files
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	pid, err := s.forkPlain(cmd)
	if err != nil {
		return r, err
	}
	// Detached, it ends as soon as the command runs, and has sent the terminal by then.
	if code := waitChild(pid); code != 0 {
		return r, runtimeError(binary, log, code)
	}
	text, err := os.ReadFile(pidFile)
	if err != nil {
		return r, err
	}
	r.pid, err = strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil || r.pid <= 1 {
		return r, fmt.Errorf("%s wrote no PID", binary)
	}
	r.ends = r.pid
	if s.o.Terminal {
		if r.terminal = <-received; r.terminal == nil {
			return r, fmt.Errorf("%s sent no terminal", binary)
		}
	}
	return r, nil
}

func receiveConsole(l *net.UnixListener) *os.File {
	c, err := l.AcceptUnix()
	if err != nil {
		return nil
	}
	defer c.Close()
	files, err := readWithFiles(c, make([]byte, 4096))
	if err != nil || len(files) != 1 {
		return nil
	}
	return files[0]
}

// runtimeError is what the runtime wrote to its log, or that it wrote nothing.
func runtimeError(binary, log string, code int) error {
	b, _ := os.ReadFile(log)
	var last string
	for line := range strings.Lines(string(b)) {
		var l struct{ Level, Msg string }
		if json.Unmarshal([]byte(line), &l) == nil && l.Level == "error" {
			last = l.Msg
		}
	}
	name := filepath.Base(binary)
	switch {
	case last == "":
		return fmt.Errorf("%s exited with code %d", name, code)
	case strings.Contains(last, "exec format error") || strings.Contains(last, "permission denied"):
		return &CommandError{126, name + ": " + last}
	case strings.Contains(last, "no such file or directory") && strings.Contains(last, "exec "):
		return &CommandError{127, name + ": " + last + " (is its interpreter in the image?)"}
	}
	return fmt.Errorf("%s: %s", name, last)
}

// hideCgroups makes the cgroup file systems read-only in the stage's mount namespace. A runtime that may
// not make a cgroup leaves the command in the caller's, where it is accounted, and nothing is left when
// everything is killed.
func hideCgroups() error {
	mounts, err := mountinfo.GetMounts(mountinfo.PrefixFilter("/sys/fs/cgroup"))
	if err != nil {
		return err
	}
	for _, m := range mounts {
		at, err := openPath(unix.AT_FDCWD, m.Mountpoint, 0)
		if err != nil {
			continue // hidden by another mount, so hidden from the runtime too
		}
		err = limit(at, readOnly)
		_ = at.Close()
		if err != nil {
			return fmt.Errorf("making %s read-only: %w", m.Mountpoint, err)
		}
	}
	return nil
}
