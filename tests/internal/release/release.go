// Package release provides the source and the binary of the released commits, for compatibility tests.
package release

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// A Release is the commit of a version that every later one must stay compatible with.
type Release string

// The releases.
const (
	Oldest Release = "cfd17072fb02ee7be214a6af44e409d3c8c1d64c"
	Second Release = "23c6fa947a3908aa7aeb989761d005b1c76eb5f5"
	Latest Release = "fab0ead7663bc916aea5ef4897d6cee7569c88e4" // 0.1.0
)

var all = []Release{Oldest, Second, Latest}

// Before reports whether r is older than other. Nothing is older than the zero Release.
func (r Release) Before(other Release) bool { return slices.Index(all, r) < slices.Index(all, other) }

// Each runs a subtest for every release, side by side. They end after the calling test's function has returned.
func Each(t *testing.T, test func(t *testing.T, r Release)) {
	for _, r := range all {
		t.Run(string(r[:7]), func(t *testing.T) {
			t.Parallel()
			test(t, r)
		})
	}
}

// Source is Oldest.Source, for tests that can afford only one release.
func Source(t testing.TB) string { return Oldest.Source(t) }

// Binary is Oldest.Binary, for tests that can afford only one release.
func Binary(t testing.TB) string { return Oldest.Binary(t) }

// Source returns a directory with the released source tree and its binary. It is built once from the repository's
// history and kept in the user's cache directory. The test is skipped in a checkout without that history.
func (r Release) Source(t testing.TB) string {
	t.Helper()
	commit := string(r)
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(cache, "muster-release-"+commit[:7])
	if _, err := os.Stat(dir); err == nil {
		return dir
	}
	if exec.Command("git", "cat-file", "-e", commit).Run() != nil {
		t.Skipf("the released commit %.7s is not in this checkout: run git fetch --unshallow", commit)
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		t.Fatal(err)
	}
	defer lockBuilds(t, cache).Close()
	if _, err := os.Stat(dir); err == nil { // another test has built it meanwhile
		return dir
	}
	tmp, err := os.MkdirTemp(cache, "muster-release-")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(tmp)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-ec", `set -o pipefail
		git -C "$(git rev-parse --show-toplevel)" archive "$1" | tar -x -C "$2"
		cd "$2"
		CGO_ENABLED=0 go build -trimpath -buildvcs=false -ldflags "-s -X main.version=${1:0:7}" -o muster ./cmd/muster`,
		"release", commit, tmp)
	cmd.WaitDelay = 10 * time.Second
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("building the release: %v\n%s", err, out)
	}
	if err := os.Rename(tmp, dir); err != nil {
		t.Fatal(err)
	}
	return dir
}

// lockBuilds makes the tests of all packages build one release at a time, each once. Closing the file unlocks.
func lockBuilds(t testing.TB, cache string) *os.File {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(cache, "muster-release.lock"), os.O_RDWR|os.O_CREATE, 0o644)
	if err == nil {
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX)
	}
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// Binary returns the path of the released muster.
func (r Release) Binary(t testing.TB) string {
	t.Helper()
	return filepath.Join(r.Source(t), "muster")
}
