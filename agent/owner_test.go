package agent_test

import (
	"context"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/ztoc"
)

// Earlier versions handed over only containerd's credentials.
func TestAdoptedJobGetsOwnersCredentials(t *testing.T) {
	if testing.Short() {
		t.Skip("needs FUSE")
	}
	w := newWorld(t, 1<<20)
	password := "password-" + filepath.Base(w.dir)
	secret := w.requirePassword(password)
	options := func(o *agent.Options) {
		w.withSecrets(o)
		o.Mounts = filepath.Join(w.dir, "mounts")
		o.OwnerCredentials = func(_ context.Context, job, image string, uid, _ uint32) map[string]string {
			if job != "slurm-1" || image != w.image || uid != 4711 {
				t.Errorf("credentials were looked up for job %s, image %s and user %d", job, image, uid)
			}
			return secret
		}
	}
	n := w.start("n0", options)
	stage := func(job string) string {
		r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.NoMount, q.Secret, q.UID = job, false, secret, 4711 })
		return r.Hosts[0].Mount
	}
	want := sums(t, stage("reference"))
	w.unstage(n, "reference")
	mount := stage("slurm-1")
	layer, err := n.store.Blob(w.layers[0])
	if err != nil {
		t.Fatal(err)
	}
	layer.Drop(ztoc.Range{End: w.size})
	layer.Close()
	n.stop()
	shared, _ := filepath.Glob("/dev/shm/muster-credentials-*")
	for _, file := range filesWith(password, append(shared, w.dir)...) {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}

	n = w.start("n0", options)
	if got := sums(t, mount); len(want) == 0 || !maps.Equal(got, want) {
		t.Errorf("read %d files, which differ from the image's %d", len(got), len(want))
	}
	w.unstage(n, "slurm-1")
}
