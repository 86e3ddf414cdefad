package job

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
)

func TestDiscardContainersOfEarlierBoots(t *testing.T) {
	c := &hook.Call{Err: io.Discard}
	c.Hooks.Containers = t.TempDir()
	uid := uint32(os.Geteuid())
	dirOf := func(scheduler, id string) string {
		return ContainersDir(c, jobhooks.Job{Scheduler: scheduler, ID: id, UID: uid})
	}
	keepLink := func(string) error { return nil }
	reboot := func(link string) error { return errors.Join(os.Remove(link), os.Symlink("earlier", link)) }
	cases := map[string]struct {
		dir    string
		change func(link string) error
		stays  bool
	}{
		"a running job":      {dirOf("slurm", "1"), keepLink, true},
		"an earlier release": {dirOf("slurm", "2"), os.Remove, true},
		"another node":       {strings.Replace(dirOf("slurm", "3"), containersPrefix(), containersPrefix()+"7-", 1), reboot, true},
		"a crashed job":      {dirOf("slurm", "4"), reboot, false},
		"a crashed Flux job": {dirOf("flux", "f2r8M74B"), reboot, false},
	}
	for _, tt := range cases {
		t.Cleanup(func() { _ = os.RemoveAll(tt.dir) }) // on a diskless node it is in memory
		err := errors.Join(MakeContainersDir(tt.dir, uid), os.MkdirAll(tt.dir+"/work/layer", 0o700), tt.change(filepath.Join(tt.dir, bootLink)))
		if err != nil {
			t.Fatal(err)
		}
	}
	_ = DiscardContainersOfEarlierBoots(c) // this agent is killed before it has deleted them
	for name, tt := range cases {
		if stayed := OwnedDir(tt.dir+"/work/layer", uid); stayed != tt.stays {
			t.Errorf("the container of %s has stayed: %v", name, stayed)
		}
	}
	DiscardContainersOfEarlierBoots(c)()
	if left, _ := filepath.Glob(NamedLayers(c.Hooks.Containers) + "/*" + discardedSuffix); len(left) > 0 {
		t.Errorf("the next agent has left %q", left)
	}
}
