package release

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/internal/tools"
)

var errNoCommit = errors.New("the release's commit is not in this checkout: run git fetch --unshallow")

// Build returns the directory with the release's source tree and binary. It is made once from the repository's history, which can
// download modules.
func Build(ctx context.Context) (string, error) {
	cache, err := tools.CacheDir()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(cache, "muster-release-"+commit[:7])
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	if exec.Command("git", "cat-file", "-e", commit).Run() != nil {
		return "", errNoCommit
	}
	lock, err := lockBuilds(cache)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if _, err := os.Stat(dir); err == nil { // another test has built it meanwhile
		return dir, nil
	}
	tmp, err := os.MkdirTemp(cache, "muster-release-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(tmp)
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-ec", `set -o pipefail; umask 022
		git -C "$(git rev-parse --show-toplevel)" archive "$1" | tar -x -C "$2"
		cd "$2"
		CGO_ENABLED=0 go build -trimpath -buildvcs=false -ldflags "-s -X main.version=${1:0:7}" -o muster ./cmd/muster`,
		"release", commit, tmp)
	cmd.WaitDelay = 10 * time.Second
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building the release: %w\n%s", err, out)
	}
	return dir, os.Rename(tmp, dir)
}

// lockBuilds makes the tests of all packages build the release only once. Closing the file unlocks.
func lockBuilds(cache string) (*os.File, error) {
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(filepath.Join(cache, "muster-release.lock"), os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
