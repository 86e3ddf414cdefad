// Package release provides the source and the binary of the previous release, for compatibility tests.
package release

import (
	"errors"
	"path/filepath"
	"testing"
)

// commit is release 0.4.0.
const commit = "52415ad75d27a0e30ecc882240a842a1464e27cd"

// Source returns a directory with the release's source tree and its binary. The test is skipped if the release has not been
// built, and the checkout lacks its commit.
func Source(t testing.TB) string {
	t.Helper()
	dir, err := Build(t.Context())
	if errors.Is(err, errNoCommit) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// Binary returns the path of the release's muster.
func Binary(t testing.TB) string {
	t.Helper()
	return filepath.Join(Source(t), "muster")
}
