package e2e

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestOnlyTemporaryFilesAndCachesAreWritable(t *testing.T) {
	t.Parallel()
	entries, err := images.Programs("/bin/sh", "/bin/mkdir", "/bin/cat")
	if err != nil {
		t.Fatal(err)
	}
	ref := made(t, "read-only", images.Image{
		Config: images.RunConfig{Env: []string{"PATH=/bin", "HF_HOME=/opt/hf", "PIP_CACHE_DIR=/wheels", "XDG_CACHE_HOME=/work"}, WorkingDir: "/work"},
		Layers: []images.Blob{images.Layer(append(entries,
			images.Dir("var/tmp").With(0o1777, 0, 0), images.File("tmp/input", "a\n"), images.Dir("tmp").With(0o1777, 0, 0),
			images.File("opt/hf/model", "b\n"), images.File("etc/passwd", "app:x:4321:4321::/home/app:/bin/sh\n"),
		)...)},
	})
	const script = `cat /tmp/input /opt/hf/model
		for d in /tmp /var/tmp ~/.cache ~/.triton ~/.nv ~/.config/matplotlib /opt/hf /wheels; do mkdir $d/new || echo refused $d; done
		for d in / ~ /work /opt /srv/feature_cache /mine; do if mkdir -p $d/new 2>/dev/null; then echo written $d; fi; done`
	for _, c := range []struct {
		user  uint32
		flags string
	}{{0, ""}, {0, "--user app"}, {somebody, ""}, {somebody, "--user 0"}, {somebody, "-e HOME=/h -e TORCH_HOME=/mine"}, {somebody, "--read-only"}} {
		r := newHost(t, c.user).muster(append(strings.Fields("run "+c.flags), ref, "sh", "-c", script)...)
		if r.code != 0 || r.stdout != "a\nb\n" || r.stderr != "" {
			t.Errorf("%+v: %+v", c, r)
		}
	}
	h := newHost(t, somebody)
	if r := h.muster("run", "--writable", ref, "mkdir", "/opt/new"); r.code != 0 || r.stderr != "" {
		t.Errorf("--writable: %+v", r)
	}
	h.muster("run", "--writable", "--read-only", ref, "cat").expectFailure(t, 125, "--writable")
}

// A job's program may mean the node's directory or the user's own variable, so a write to it must not be discarded.
func TestImagesCacheDoesNotHideTheNodesDirectory(t *testing.T) {
	t.Parallel()
	entries, err := images.Programs("/bin/sh", "/bin/mkdir")
	if err != nil {
		t.Fatal(err)
	}
	ref := made(t, "cache-of-node", images.Image{
		Config: images.RunConfig{Env: []string{"PATH=/bin", "HF_HOME=/srv", "PIP_CACHE_DIR=/wheels", "TORCH_HOME=/torch", "MPLCONFIGDIR=/mpl"}},
		Layers: []images.Blob{images.Layer(entries...)},
	})
	h := newHost(t, somebody)
	h.env = append(h.env, "TORCH_HOME="+h.dir)
	r := h.must("exec", "-e", "MPLCONFIGDIR=/mpl", ref, "sh", "-c",
		`for d in /srv /wheels /torch /mpl; do if mkdir -p $d/new 2>/dev/null; then echo $d; fi; done`)
	if r.stdout != "/wheels\n" {
		t.Errorf("these are writable: %q", r.stdout)
	}
}
