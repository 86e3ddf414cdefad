package agent

import (
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/store"
)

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
