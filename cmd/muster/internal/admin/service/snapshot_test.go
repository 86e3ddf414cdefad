package service

import (
	"os"
	"path/filepath"
	"testing"
)

func TestStartsWithoutSnapshot(t *testing.T) {
	first, _ := newDaemon(t)
	o := first.o
	o.Publish, o.Config.Agent.Socket = true, filepath.Join(t.TempDir(), "agent.sock")
	obstacle := o.Config.Agent.Socket + ".settings"
	check(t, os.Mkdir(obstacle, 0o755))
	d, err := New(o)
	check(t, err)
	if c, snapshot := d.Settings(); c.Agent.Socket != o.Config.Agent.Socket || snapshot.Path != "" {
		t.Errorf("settings %+v, snapshot %q", c.Agent, snapshot.Path)
	}
	if _, err := os.Stat(obstacle); err == nil {
		t.Error("what was in the snapshot's place is still there")
	}
}
