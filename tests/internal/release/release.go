// Package release provides the source and the binary of the released commits, for compatibility tests.
package release

import (
	"errors"
	"path/filepath"
	"slices"
	"testing"
)

// A Release is the commit of a version that every later one must stay compatible with.
type Release string

// The releases.
const (
	Oldest Release = "cfd17072fb02ee7be214a6af44e409d3c8c1d64c"
	Second Release = "23c6fa947a3908aa7aeb989761d005b1c76eb5f5"
	V010   Release = "fab0ead7663bc916aea5ef4897d6cee7569c88e4"
	V020   Release = "d6a2b532d0ce773bf640dfa33b183cdd7db9ee9b"
	V030   Release = "4bb08b54c605d38e111aec5020f343d071a446ea"
)

var all = []Release{Oldest, Second, V010, V020, V030}

// Before reports whether r is older than other. Nothing is older than the zero Release.
func (r Release) Before(other Release) bool { return slices.Index(all, r) < slices.Index(all, other) }

// Each runs a subtest for every release, side by side. They end after the calling test's function has returned.
func Each(t *testing.T, test func(t *testing.T, r Release)) { Since(t, Oldest, test) }

// Since is like Each, for first and the later releases.
func Since(t *testing.T, first Release, test func(t *testing.T, r Release)) {
	for _, r := range all[slices.Index(all, first):] {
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

// Source returns a directory with the released source tree and its binary. The test is skipped if the release has not been
// built, and the checkout lacks its commit.
func (r Release) Source(t testing.TB) string {
	t.Helper()
	dir, err := r.build(t.Context())
	if errors.Is(err, errNoCommit) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// Binary returns the path of the released muster.
func (r Release) Binary(t testing.TB) string {
	t.Helper()
	return filepath.Join(r.Source(t), "muster")
}
