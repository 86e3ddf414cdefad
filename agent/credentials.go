package agent

import (
	"context"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

// accessToken gets a token with which this node can read the job's layers from nodes outside the job.
func (j *job) accessToken(ctx context.Context, outside peer.Host) []byte {
	if _, err := j.loadImage(ctx); err != nil {
		return nil
	}
	return j.a.resolver.Authorize(ctx, j.request(), *j.image.Load(), outside)
}

// secretsFor returns the credentials with which this node has staged or prestaged an image (name@digest).
func (a *Agent) secretsFor(ctx context.Context, ref origin.Reference) (list []map[string]string) {
	add := func(secret map[string]string) {
		if len(secret) > 0 && !slices.ContainsFunc(list, func(s map[string]string) bool { return maps.Equal(s, secret) }) {
			list = append(list, secret)
		}
	}
	for _, j := range a.allJobs() {
		if manifest, _ := j.resolved(); manifest == ref.Digest && resolve.Pins(ref.String(), j.request().Image) {
			if j.image.Load() == nil { // the job has only just begun, and the catalog does not know the image yet
				_, _ = j.loadImage(ctx)
			}
			add(j.request().Secret)
		}
	}
	prestaged, _ := a.prestaged.Get(ref.Name())
	add(prestaged)
	return list
}

// A secretRecord hands the credentials of one of containerd's images to the next agent while the image is incomplete.
// Running pods would otherwise get read errors after an upgrade. It is written only to a tmpfs, and readable only by root.
type secretRecord struct {
	statefile.Header
	Secret map[string]string `json:"secret"`
}

func (a *Agent) secretPath(id string) string {
	return filepath.Join(filepath.Dir(a.o.Socket), "credentials", store.Key(id)[:16]+".json")
}

func (j *job) saveSecret() {
	q, a := j.request(), j.a
	if !q.FromContainerd() || q.Secret == nil || j.progress.State().Ready == control.Complete {
		return
	}
	var fs unix.Statfs_t
	if dir := filepath.Dir(a.secretPath(j.id)); os.MkdirAll(dir, 0o700) != nil || unix.Statfs(dir, &fs) != nil || fs.Type != unix.TMPFS_MAGIC {
		return
	}
	r := secretRecord{statefile.Header{Version: statefile.Version}, q.Secret}
	if err := statefile.Write(a.secretPath(j.id), r); err != nil {
		a.log.Warn("a restarted agent will lack an image's credentials", "image", q.Image, "cause", err)
	}
}

func (a *Agent) savedSecret(id string) map[string]string {
	var r secretRecord
	_ = statefile.Read(a.secretPath(id), &r) // most jobs have none
	return r.Secret
}

func (a *Agent) removeSecret(id string) { _ = os.Remove(a.secretPath(id)) }
