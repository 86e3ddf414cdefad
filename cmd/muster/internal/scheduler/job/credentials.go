package job

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	goruntime "runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/jobhooks"
)

// A Lookup finds the credentials of a job's user, by running muster as that user.
type Lookup struct {
	Program  string // empty: this one
	CertsDir string // the site's origin.certs-dir, which may have private files that the user can read
}

const (
	lookupTimeout      = 3 * time.Second  // for a name service or a home directory
	credentialsTimeout = 12 * time.Second // credential helpers may call a remote service
	maxCredentials     = 64 << 10         // bytes
)

// Credentials returns the job user's credentials for the image's registry, or nil. environ is the job's environment,
// or nil if it is unknown.
func (l Lookup) Credentials(ctx context.Context, j jobhooks.Job, environ []string) map[string]string {
	secret, _ := l.TimedCredentials(ctx, j, environ)
	return secret
}

// TimedCredentials is Credentials, and also returns how long the user's credential helper ran.
func (l Lookup) TimedCredentials(ctx context.Context, j jobhooks.Job, environ []string) (secret map[string]string, helper time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, credentialsTimeout)
	defer cancel()
	who, ok := account.Of(ctx, j.UID)
	if !ok || !filepath.IsAbs(who.Home) {
		return nil, 0
	}
	// Most users have no credentials, and starting a process is slow.
	files := append(origin.CredentialFiles(who.Home, j.UID), origin.CertificateDirs(l.CertsDir, j.Image)...)
	if environ == nil && !mayFindAny(ctx, j.UID, j.GID, files...) {
		return nil, 0
	}
	out, notes, err := l.hookAsUser(ctx, j, who, environ, "secret")
	if err != nil || json.Unmarshal(out, &secret) != nil {
		secret = nil
	}
	return secret, credhelper.Noted(notes)
}

// OwnerCredentials looks up a user's credentials as the job's prolog did. It returns nil unless the job is a scheduler's.
func (l Lookup) OwnerCredentials(ctx context.Context, job, image string, uid, gid uint32) map[string]string {
	if !strings.HasPrefix(job, "slurm-") && !strings.HasPrefix(job, "flux-") {
		return nil
	}
	return l.Credentials(ctx, jobhooks.Job{Image: image, UID: uid, GID: gid}, nil)
}

// MayDiffer reports whether the job's own processes may find credentials that Credentials has not: the user
// has a credential helper for the registry, which may depend on any variable, or their home directory does not respond.
func (l Lookup) MayDiffer(ctx context.Context, j jobhooks.Job) bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	who, ok := account.Of(ctx, j.UID)
	if !ok || !filepath.IsAbs(who.Home) || !mayFindAny(ctx, j.UID, j.GID, origin.CredentialFiles(who.Home, j.UID)...) {
		return ctx.Err() != nil
	}
	out, _, err := l.hookAsUser(ctx, j, who, nil, "uses-helper")
	return err != nil || strings.TrimSpace(string(out)) != "false"
}

// hookAsUser returns the standard output and standard error of 'muster hook NAME IMAGE', run as the job's user with all their groups.
// The process is abandoned if it hangs in the home directory.
func (l Lookup) hookAsUser(ctx context.Context, j jobhooks.Job, who account.Account, environ []string, name string) (_ []byte, stderr string, _ error) {
	exe, _ := os.Executable() // without one, the command does not start
	cmd := exec.CommandContext(ctx, cmp.Or(l.Program, exe), "--config", os.DevNull, "hook", name, j.Image)
	cmd.Dir = "/"
	path := "PATH=" + who.Home + "/.local/bin:" + who.Home + "/bin:/usr/local/bin:/usr/bin:/bin"
	cmd.Env = append([]string{"HOME=" + who.Home, path, "USER=" + who.Name}, environ...)
	cmd.Env = slices.DeleteFunc(cmd.Env, func(e string) bool { return strings.HasPrefix(e, "MUSTER_") }) // a job does not configure hooks
	cmd.Env = append(cmd.Env, "MUSTER_ORIGIN_CERTS_DIR="+l.CertsDir)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if uid := os.Geteuid(); uid == 0 || uid != int(j.UID) {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: j.UID, Gid: j.GID, Groups: groupsOf(ctx, who.Name)}
	}
	cmd.Cancel = func() error { return unix.Kill(-cmd.Process.Pid, unix.SIGKILL) }
	out, notes := hook.Limited{Left: maxCredentials}, hook.Limited{Left: maxCredentials}
	cmd.Stdout, cmd.Stderr = &out, &notes
	cmd.WaitDelay = time.Second
	done := make(chan error, 1)
	go func() { done <- cmd.Run() }()
	select {
	case err := <-done:
		return out.Kept.Bytes(), notes.Kept.String(), err
	case <-ctx.Done():
		return nil, "", ctx.Err()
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
