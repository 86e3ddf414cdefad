package hooks

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	goruntime "runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/jobhooks"
)

// credentialsTimeout bounds what a user's home directory and helpers may take; maxCredentials what they may say.
const (
	credentialsTimeout = 3 * time.Second
	maxCredentials     = 64 << 10
)

// credentialsOf is what a job's user may show to the image's registry, found by a process of his. Nothing is an answer too: most images are
// public. When that process does not come back, because a home directory hangs, it is left behind.
func (r *Runner) credentialsOf(ctx context.Context, j jobhooks.Job) map[string]string {
	ctx, cancel := context.WithTimeout(ctx, credentialsTimeout)
	defer cancel()
	exe, err := r.program, error(nil)
	if exe == "" {
		exe, err = os.Executable()
	}
	if err != nil {
		return nil
	}
	who, ok := accountOf(ctx, j.UID)
	if !ok || !filepath.IsAbs(who.home) {
		return nil
	}
	// Most users have nothing to show, and a process takes long.
	if !mayFindAny(ctx, j.UID, j.GID, filepath.Join(who.home, ".docker/config.json"), filepath.Join(who.home, ".config/containers/auth.json")) {
		return nil
	}
	cmd := exec.CommandContext(ctx, exe, "--config", os.DevNull, "hook", "secret", j.Image)
	cmd.Dir = "/"
	cmd.Env = []string{"HOME=" + who.home, "PATH=/usr/local/bin:/usr/bin:/bin", "USER=" + j.User}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Credential: &syscall.Credential{Uid: j.UID, Gid: j.GID}}
	cmd.Cancel = func() error { return unix.Kill(-cmd.Process.Pid, unix.SIGKILL) }
	out := limited{left: maxCredentials}
	cmd.Stdout = &out
	cmd.WaitDelay = time.Second
	done := make(chan error, 1)
	go func() { done <- cmd.Run() }()
	select {
	case err = <-done:
	case <-time.After(credentialsTimeout + 2*time.Second):
		return nil
	}
	var secret map[string]string
	if err != nil || json.Unmarshal(out.b.Bytes(), &secret) != nil {
		return nil
	}
	return secret
}

// mayFindAny reports whether a user may find one of these files. It looks with his rights on files, and is no process of his: a file system that shows itself
// to these alone, as his own FUSE mount does, says neither yes nor no. Where a directory hangs it says no when ctx ends.
func mayFindAny(ctx context.Context, uid, gid uint32, files ...string) bool {
	found := make(chan bool, 1)
	go func() {
		if os.Geteuid() == 0 {
			goruntime.LockOSThread() // never unlocked: the thread ends with the goroutine, and alone has these rights
			for _, set := range [][2]uintptr{{unix.SYS_SETGROUPS, 0}, {unix.SYS_SETFSGID, uintptr(gid)}, {unix.SYS_SETFSUID, uintptr(uid)}} {
				_, _, _ = syscall.RawSyscall(set[0], set[1], 0, 0)
			}
			// These calls give what was set before, and no error.
			if now, _, _ := syscall.RawSyscall(unix.SYS_SETFSUID, ^uintptr(0), 0, 0); uint32(now) != uid {
				found <- true
				return
			}
		}
		found <- slices.ContainsFunc(files, func(f string) bool {
			err := unix.Stat(f, new(unix.Stat_t))
			return !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.ENOTDIR)
		})
	}()
	select {
	case f := <-found:
		return f
	case <-ctx.Done():
		return false
	}
}

// limited keeps so many bytes of what is written.
type limited struct {
	b    bytes.Buffer
	left int
}

func (l *limited) Write(p []byte) (int, error) {
	n := min(len(p), l.left)
	l.left -= n
	l.b.Write(p[:n])
	return len(p), nil
}

// An account is what this host knows of a user.
type account struct {
	name string
	gid  uint32
	home string
}

// accountOf asks where users are: files, which it reads itself, LDAP, sssd. These may hang.
func accountOf(ctx context.Context, uid uint32) (who account, ok bool) {
	number := strconv.FormatUint(uint64(uid), 10)
	for line := range strings.Lines(string(readOr("/etc/passwd"))) {
		if f := strings.Split(line, ":"); len(f) > 2 && f[2] == number {
			return accountIn(line)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, credentialsTimeout)
	defer cancel()
	// By its path: Slurm's hooks have no PATH.
	cmd := exec.CommandContext(ctx, "/usr/bin/getent", "passwd", number)
	cmd.Env = []string{"PATH=/usr/bin:/bin"}
	out, err := cmd.Output()
	if err != nil {
		return who, false
	}
	return accountIn(string(out))
}

// accountIn reads a line of passwd(5).
func accountIn(line string) (who account, ok bool) {
	f := strings.Split(strings.TrimSpace(line), ":")
	if len(f) < 7 {
		return who, false
	}
	gid, err := strconv.ParseUint(f[3], 10, 32)
	return account{f[0], uint32(gid), f[5]}, err == nil
}
