package install

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// commandTimeout bounds a compiler, a scheduler's client or systemctl.
const commandTimeout = 3 * time.Minute

// Run runs a program with additional environment variables and returns its trimmed standard output.
func Run(ctx context.Context, env []string, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env, cmd.Stderr, cmd.WaitDelay = append(os.Environ(), env...), &stderr, 10*time.Second
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // srun then cancels its job
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s %s: %w: %s", filepath.Base(name), strings.Join(args, " "), err, strings.TrimSpace(stderr.String()))
	}
	return strings.TrimSpace(string(out)), err
}

// findPrefix returns the installation prefix of a program, or "". It tries PATH, then the prefixes. /usr counts only as
// one of those, because the PATH of a package manager or of systemd says nothing about which installation a site uses.
func findPrefix(program string, prefixes ...string) string {
	if path, err := exec.LookPath(program); err == nil {
		if path, err = filepath.EvalSymlinks(path); err == nil && filepath.Dir(path) != "/usr/bin" {
			return filepath.Dir(filepath.Dir(path))
		}
	}
	for _, prefix := range prefixes {
		if filepath.IsAbs(prefix) && exists(filepath.Join(prefix, "bin", program)) {
			return prefix
		}
	}
	return ""
}

// absolute makes non-empty paths absolute: they end up in files that daemons read.
func absolute(paths ...*string) (err error) {
	for _, p := range paths {
		if *p != "" && err == nil {
			*p, err = hostpath.Abs(*p)
		}
	}
	return err
}
