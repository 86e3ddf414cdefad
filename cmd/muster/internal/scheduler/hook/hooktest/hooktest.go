// Package hooktest prepares hooks for tests.
package hooktest

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
)

// New returns a call on a node whose agent is down, and its log.
func New(t *testing.T, environ ...string) (*hook.Call, *bytes.Buffer) {
	t.Helper()
	client, err := control.Dial(filepath.Join(t.TempDir(), "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	log := new(bytes.Buffer)
	r := &hook.Call{Out: log, Err: log, Client: client, ExitCode: func(error) int { return 8 }, Environ: environ}
	r.Hooks.Jobs, r.Hooks.Containers = t.TempDir(), t.TempDir()
	return r, log
}
