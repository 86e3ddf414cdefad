package hooks

import (
	"bytes"
	"cmp"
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

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
)

const (
	lookupTimeout      = 3 * time.Second  // for a name service or a home directory
	credentialsTimeout = 12 * time.Second // credential helpers may call a remote service
	maxCredentials     = 64 << 10         // bytes
)

// credentialsOf returns the job user's credentials for the image's registry, or nil. environ is the job's environment,
// or nil if it is unknown.
func (r *Runner) credentialsOf(ctx context.Context, j jobhooks.Job, environ []string) map[string]string {
	ctx, cancel := context.WithTimeout(ctx, credentialsTimeout)
	defer cancel()
	who, ok := accountOf(ctx, j.UID)
	if !ok || !filepath.IsAbs(who.home) {
		return nil
	}
	// Most users have no credentials, and starting a process is slow.
	if environ == nil && !mayFindAny(ctx, j.UID, j.GID, origin.CredentialFiles(who.home, j.UID)...) {
		return nil
	}
	var secret map[string]string
	out, err := r.hookAsUser(ctx, j, who, environ, "secret")
	if err != nil || json.Unmarshal(out, &secret) != nil {
		return nil
	}
	return secret
}

// OwnerCredentials looks up a user's credentials as the job's prolog did. It returns nil unless the job is a scheduler's.
func (r *Runner) OwnerCredentials(ctx context.Context, job, image string, uid, gid uint32) map[string]string {
	if !strings.HasPrefix(job, "slurm-") && !strings.HasPrefix(job, "flux-") {
		return nil
	}
	return r.credentialsOf(ctx, jobhooks.Job{Image: image, UID: uid, GID: gid}, nil)
}

// credentialsMayDiffer reports whether the job's own processes may find credentials that credentialsOf has not: the user
// has a credential helper for the registry, which may depend on any variable, or their home directory does not respond.
func (r *Runner) credentialsMayDiffer(ctx context.Context, j jobhooks.Job) bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	who, ok := accountOf(ctx, j.UID)
	if !ok || !filepath.IsAbs(who.home) || !mayFindAny(ctx, j.UID, j.GID, origin.CredentialFiles(who.home, j.UID)...) {
		return ctx.Err() != nil
	}
	out, err := r.hookAsUser(ctx, j, who, nil, "uses-helper")
	return err != nil || strings.TrimSpace(string(out)) != "false"
}

// hookAsUser returns the output of 'muster hook NAME IMAGE', run as the job's user with all their groups. The process is
// abandoned if it hangs in the home directory.
func (r *Runner) hookAsUser(ctx context.Context, j jobhooks.Job, who account, environ []string, name string) ([]byte, error) {
	exe, _ := os.Executable() // without one, the command does not start
	cmd := exec.CommandContext(ctx, cmp.Or(r.program, exe), "--config", os.DevNull, "hook", name, j.Image)
	cmd.Dir = "/"
	path := "PATH=" + who.home + "/.local/bin:" + who.home + "/bin:/usr/local/bin:/usr/bin:/bin"
	cmd.Env = append([]string{"HOME=" + who.home, path, "USER=" + who.name}, environ...)
	cmd.Env = slices.DeleteFunc(cmd.Env, func(e string) bool { return strings.HasPrefix(e, "MUSTER_") }) // a job does not configure hooks
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if uid := os.Geteuid(); uid == 0 || uid != int(j.UID) {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: j.UID, Gid: j.GID, Groups: groupsOf(ctx, who.name)}
	}
	cmd.Cancel = func() error { return unix.Kill(-cmd.Process.Pid, unix.SIGKILL) }
	out := limited{left: maxCredentials}
	cmd.Stdout = &out
	cmd.WaitDelay = time.Second
	done := make(chan error, 1)
	go func() { done <- cmd.Run() }()
	select {
	case err := <-done:
		return out.b.Bytes(), err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// mayFindAny reports whether one of the files may exist for a user. It looks with the user's file system IDs, and counts
// a denial as yes: the user's own FUSE mount admits only their processes. It reports false if a directory hangs.
func mayFindAny(ctx context.Context, uid, gid uint32, files ...string) bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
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

// limited keeps the first bytes written to it and discards the rest.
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

// noGroup is the group of a user who cannot be looked up. Root's would open the image files that it may read.
const noGroup = 65534

// accountOf looks a user up in /etc/passwd, then through NSS.
func accountOf(ctx context.Context, uid uint32) (who account, ok bool) {
	number := strconv.FormatUint(uint64(uid), 10)
	if who, ok = accountIn(readOr("/etc/passwd"), number); ok {
		return who, true
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	// By its path: Slurm's hooks have no PATH.
	cmd := exec.CommandContext(ctx, "/usr/bin/getent", "passwd", number)
	cmd.Env, cmd.WaitDelay = []string{"PATH=/usr/bin:/bin"}, time.Second
	out, _ := cmd.Output() // no output means no entry
	return accountIn(out, number)
}

// accountIn finds a user ID in the lines of passwd(5).
func accountIn(passwd []byte, uid string) (who account, ok bool) {
	for line := range strings.Lines(string(passwd)) {
		if f := strings.Split(line, ":"); len(f) >= 7 && f[2] == uid {
			if gid, err := strconv.ParseUint(f[3], 10, 32); err == nil {
				return account{f[0], uint32(gid), f[5]}, true
			}
		}
	}
	return account{gid: noGroup}, false
}

// groupsOf returns a user's groups through NSS, or none if the lookup fails.
func groupsOf(ctx context.Context, name string) (groups []uint32) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "/usr/bin/id", "-G", "--", name)
	cmd.Env, cmd.WaitDelay = []string{"PATH=/usr/bin:/bin"}, time.Second
	out, _ := cmd.Output()
	for word := range strings.FieldsSeq(string(out)) {
		if gid, err := strconv.ParseUint(word, 10, 32); err == nil {
			groups = append(groups, uint32(gid))
		}
	}
	return groups
}
