package prolog

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
)

// writeBundle turns the directory around a job's mount into an OCI bundle ($MUSTER_BUNDLE) for srun --container.
// Slurm 22.05 expects BUNDLE/rootfs whatever the bundle says, which is the name of the mount.
func (r *Hooks) writeBundle(ctx context.Context, j jobhooks.Job) error {
	n, err := job.ReadRecord(r.records.Path(j.Stage()))
	if err != nil {
		return err
	}
	image, err := job.ReadImageConfig(n.Rootfs)
	if err != nil {
		return err
	}
	who, _ := account.Of(ctx, j.UID)
	var binds []string
	for _, b := range append([]string{"/tmp", "/var/tmp"}, r.Entry.Binds...) {
		if _, err := os.Stat(b); err == nil { // not the home directory, whose file system may hang
			binds = append(binds, b)
		}
	}
	b, err := runtime.Bundle(n.Rootfs, int(j.UID), int(j.GID), image.Env, who.Home, binds)
	if err != nil {
		return err
	}
	file := filepath.Join(filepath.Dir(n.Rootfs), agent.BundleName)
	_ = os.Remove(file) // left by an earlier run of a requeued job
	f, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	_, err = f.Write(b)
	return errors.Join(err, f.Chmod(0o644), f.Close())
}
