package open

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/hostpath"
)

func TestStartsOfALaunchAreCounted(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	if err != nil {
		t.Fatal(err)
	}
	defer cache.Close()
	for start := range maxSharedStarts + 2 {
		for _, step := range []string{"step 1", "step 2"} {
			if got := countStart(cache, step); got != min(start, maxSharedStarts) {
				t.Errorf("%s: start %d has %d earlier ones", step, start, got)
			}
		}
	}
}

func TestRewrittenFileHasAnotherRevision(t *testing.T) {
	ref, built := origin.Reference{File: t.TempDir() + "/app.sif"}, time.Unix(1000, 0)
	revision := func() string {
		v, err := hostpath.VersionOf(ref.File)
		if err != nil {
			t.Fatal(err)
		}
		return revisionOf(launch.Launch{Job: "job"}, ref, "", v)
	}
	write := func(content string) string {
		time.Sleep(20 * time.Millisecond) // a tick of the file system's clock
		if err := errors.Join(os.WriteFile(ref.File, []byte(content), 0o644), os.Chtimes(ref.File, built, built)); err != nil {
			t.Fatal(err)
		}
		return revision()
	}
	if first, second := write("1"), write("2"); first == second || second != revision() {
		t.Errorf("revisions %s and %s", first, second)
	}
}
