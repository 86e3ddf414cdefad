package hooks

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/jobhooks"
)

// writeBundle makes the directory in which a job's image is mounted an OCI bundle, which MUSTER_BUNDLE names: for Slurm's own containers
// (srun --container, oci.conf). Slurm 22.05 looks for BUNDLE/rootfs whatever the bundle says, and rootfs is what our mounts are called.
func (r *Runner) writeBundle(ctx context.Context, j jobhooks.Job) error {
	n, err := readRecord(r.recordPath(j.Stage()))
	if err != nil {
		return err
	}
	who, _ := accountOf(ctx, j.UID)
	var binds []string
	for _, b := range append([]string{"/tmp", "/var/tmp"}, r.EntryBinds...) {
		if _, err := os.Stat(b); err == nil { // never asked of a home: its file system may hang
			binds = append(binds, b)
		}
	}
	b, err := runtime.Bundle(n.Rootfs, int(j.UID), int(j.GID), stepEnv(n.Rootfs), who.home, binds)
	if err != nil {
		return err
	}
	file := filepath.Join(filepath.Dir(n.Rootfs), agent.BundleName)
	_ = os.Remove(file) // of an earlier prolog, when the job was queued again
	f, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	_, err = f.Write(b)
	return errors.Join(err, f.Chmod(0o644), f.Close())
}
