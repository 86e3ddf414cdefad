package runtime

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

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

// ociSpec returns the config.json that starts the helper h as root. The helper later changes to the command's user. The root
// file system is already complete. The only mount in the spec binds /dev onto itself, which tells the runtime not to create
// devices. The container shares this process's PID namespace, so that the command is not PID 1. As PID 1, it would ignore
// signals that it does not handle.
func (s *stage) ociSpec(h *helper) specs.Spec {
	spec := specs.Spec{
		Version: ociVersion,
		Process: &specs.Process{Terminal: s.o.Terminal, Args: h.args, Env: []string{"HOME=/"}, Cwd: "/"},
		Root:    &specs.Root{Path: s.root, Readonly: s.spec.ReadOnly},
		Mounts:  []specs.Mount{ociBind(filepath.Join(s.root, "dev"), "/dev")},
		Linux: &specs.Linux{
			Namespaces:    []specs.LinuxNamespace{{Type: specs.MountNamespace}},
			MaskedPaths:   maskedPaths,
			ReadonlyPaths: readOnlyPaths,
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
		spec.Process.NoNewPrivileges = true
		spec.Process.Capabilities = &specs.LinuxCapabilities{}
		return spec
	}
	names := slices.Sorted(maps.Values(containerCapabilities))
	spec.Process.Capabilities = &specs.LinuxCapabilities{Bounding: names, Permitted: names, Effective: names}
	return spec
}

func (s *stage) startRunc(binary string, p process) (running, error) {
	// As if rootless, so that cgroups it may not make are no error.
	return s.startOCI(binary, p, "--rootless=true")
}

func (s *stage) startCrun(binary string, p process) (running, error) {
	// crun refuses the two hierarchies of a hybrid host, also when it is to leave both alone.
	if _, err := os.Stat("/sys/fs/cgroup/unified/cgroup.procs"); err == nil {
		_ = mountFS("/sys/fs/cgroup/unified", "/sys/fs/cgroup", "", unix.MS_BIND, "")
	}
	return s.startOCI(binary, p, "--cgroup-manager=disabled")
}

// startOCI runs an OCI runtime that starts a helper in detached mode. The command then becomes a child of this process, so no
// intermediate process has to forward its signals or its exit code.
func (s *stage) startOCI(binary string, p process, global ...string) (r running, err error) {
	if err := hideCgroups(); err != nil {
		return r, err
	}
	// The runtime preserves only a contiguous range of descriptors. Fill the gaps with /dev/null, which the helper closes on
	// exec.
	null, err := os.Open(os.DevNull)
	if err != nil {
		return r, err
	}
	defer null.Close()
	var files descriptors
	for _, f := range inherited() {
		fd := files.add(cmp.Or(f, null))
		if f == nil {
			p.Private = append(p.Private, fd)
		}
	}
	h, err := s.newHelper(p, files)
	if err != nil {
		return r, err
	}
	defer h.close()
	bundle, err := s.writeBundle(s.ociSpec(h))
	if err != nil {
		return r, err
	}
	pidFile := filepath.Join(bundle, "pid")
	args := slices.Concat([]string{binary}, global, []string{
		"--root", filepath.Join(s.dir, "state"),
		"run", "--detach", "--bundle", bundle, "--pid-file", pidFile, "--preserve-fds", strconv.Itoa(len(h.files)),
	})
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
	pid, err := s.forkPlain(h.runtimeCommand(append(args, "muster"), s.runtimeEnv()))
	if err != nil {
		return r, err
	}
	// Wait for the runtime, which exits as soon as the helper is running. By then, the runtime has sent the terminal's descriptor, if there
	// is one.
	if code := waitChild(pid); code != 0 {
		return r, h.runtimeError(binary, code)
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
	err = h.execute(binary, &r)
	return r, err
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
