// Package compat compares this tree's command line, and what its commands do, with those of the previous release. The tests
// that need running agents of both versions are the TestRelease tests of tests/cluster.
package compat

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/program"
)

// shared is a directory that lasts as long as the tests.
var shared string

func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == "snapshots" {
		must(0, snapshotsCommand(context.Background(), os.Args[1:]))
		return
	}
	var err error
	if shared, err = os.MkdirTemp("", "compat-"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	defer os.RemoveAll(shared)
	m.Run()
}

var build = sync.OnceValue(func() error { return program.Install(filepath.Join(shared, "muster")) })

// currentBinary returns this tree's muster, for a test that compares it with the release.
func currentBinary(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("builds the previous release from git history")
	}
	if err := build(); err != nil {
		t.Fatal(err)
	}
	return filepath.Join(shared, "muster")
}
