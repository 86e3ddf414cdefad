package open

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func TestStepVersion(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	t.Setenv("SLURM_JOB_ID", "7")
	t.Setenv("SLURM_STEP_NODELIST", "n[1-4]")
	v1, v2 := ztoc.DigestOf([]byte("1")), ztoc.DigestOf([]byte("2"))
	caches := map[string]*store.Store{}
	for _, tt := range []struct {
		what, node, step, restarts string
		found, want                ztoc.Digest
	}{
		{"the first node", "n1", "0", "", v1, v1},
		{"a late node", "n2", "0", "", v2, v1},
		{"the next step", "n2", "1", "", v2, v2},
		{"the same step of a requeued job", "n3", "0", "1", v2, v2},
		{"a task that has pushed the tag", "n1", "0", "", v2, v2},
		{"a node that starts after that task", "n4", "0", "", v2, v2},
	} {
		t.Setenv("SLURMD_NODENAME", tt.node)
		t.Setenv("SLURM_STEP_ID", tt.step)
		t.Setenv("SLURM_RESTART_COUNT", tt.restarts)
		if caches[tt.node] == nil {
			cache, err := store.Open(t.TempDir()+"/store", store.Options{})
			must(t, err)
			defer cache.Close()
			caches[tt.node] = cache
		}
		if got := StepVersion(caches[tt.node], "app:1", tt.found); got != tt.want {
			t.Errorf("%s gets %s", tt.what, got)
		}
	}
}

func TestStepRunsOneVersionInAnOutage(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a registry that is down")
	}
	r, first, second := newTagRegistry(t), newOpener(t), newOpener(t)
	start := func(p Opener) (ztoc.Digest, error) {
		p.Config.Origin.ResolvePatience, p.Config.Pull = time.Second, "missing"
		img, err := p.Open(t.Context(), new(launch.Launch), r.proxy.Addr+"/app", image.Options{})
		if err != nil {
			return "", err
		}
		return img.Resolved.Digest, img.Close()
	}
	for i, p := range []Opener{first, second} {
		r.push(fmt.Sprint(i))
		_, err := start(p)
		must(t, err)
	}
	r.proxy.Inject(registry.Match{}, 0, registry.Reset())
	for name, value := range map[string]string{"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "n[1-2]", "SLURMD_NODENAME": "n1"} {
		t.Setenv(name, value)
	}
	want, err := start(first)
	must(t, err)
	t.Setenv("SLURMD_NODENAME", "n2")
	if got, err := start(second); err == nil || !strings.Contains(err.Error(), "first node") {
		t.Errorf("the first node runs %s, which the second lacks; that runs %q: %v", want, got, err)
	}
}

func TestTagMovesAfterTheWrappersLookup(t *testing.T) {
	r, p := newTagRegistry(t), newOpener(t)
	start := func(p Opener) ztoc.Digest {
		img, err := p.Open(t.Context(), new(launch.Launch), r.proxy.Addr+"/app", image.Options{})
		must(t, err)
		defer img.Close()
		return img.Resolved.Digest
	}
	r.push("1")
	p.Wanted = start(newOpener(t))
	r.push("2")
	if got := start(p); got != p.Wanted {
		t.Errorf("the wrapper has found %s, and gets %s", p.Wanted, got)
	}
}
