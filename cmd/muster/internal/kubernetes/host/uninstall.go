package host

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/moby/sys/mountinfo"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// RequestRemoval has Watch remove muster as soon as the lock is free.
func (h *Host) RequestRemoval() error {
	if !h.exists(recordFile) {
		return nil
	}
	return h.writeState(removeFile, "")
}

// Watch returns when it has removed muster from the node, or when ctx ends.
//
// It starts the removal when the last node pod requested it, having seen the chart go. A pod cannot do so if its node
// was down at the time, or if the DaemonSet no longer selects the node. So it also starts when containerd has had no
// sandbox of a node pod for Installation.UninstallAfter. A stopped sandbox counts: after a reboot, kubelet keeps it until
// the API server says that the pod is gone.
func (h *Host) Watch(ctx context.Context, interval time.Duration) {
	var last string
	for seen := time.Now(); ; {
		done, err := h.watchOnce(ctx, &seen)
		if done {
			slog.Info("muster has been removed from this node")
			return
		}
		pause := interval
		if err != nil && ctx.Err() == nil {
			if err.Error() != last {
				slog.Warn("muster stays on this node for now", "cause", err)
			}
			last, pause = err.Error(), 3*interval
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}

// watchOnce updates seen, the last time at which a node pod may have existed.
func (h *Host) watchOnce(ctx context.Context, seen *time.Time) (removed bool, err error) {
	unlock, err := h.Lock()
	if err != nil {
		*seen = time.Now()
		if errors.Is(err, ErrLocked) {
			err = nil
		}
		return false, err
	}
	defer unlock()
	in, err := h.record()
	if err != nil || in.Version == 0 {
		return err == nil, err
	}
	if !h.exists(removeFile) {
		labels := map[string]string{"app": "muster", "io.kubernetes.pod.namespace": in.Namespace}
		if found, err := h.Containerd(in).HasPod(ctx, labels); found || err != nil {
			*seen = time.Now()
			return false, err
		}
		if time.Since(*seen) < in.UninstallAfter {
			return false, nil
		}
		slog.Warn("removing muster, because this node has no pod of its DaemonSet", "for", in.UninstallAfter.String())
		if err := h.RequestRemoval(); err != nil {
			return false, err
		}
	}
	err = h.uninstall(ctx, in)
	return err == nil, err
}

// uninstall takes muster out of containerd, and then deletes it unless containers still need it.
func (h *Host) uninstall(ctx context.Context, in Installation) error {
	if in.Configured {
		inUse, err := h.Containerd(in).Undo(ctx)
		if err != nil {
			return err
		}
		if inUse > 0 {
			return fmt.Errorf("new pods do not use it, but %d containers still do", inUse)
		}
		in.Configured = false // Undo needs the agent
		if err := h.writeRecord(in); err != nil {
			return err
		}
	}
	if err := h.unmountAll(ctx, in.Store); err != nil {
		return err
	}
	if h.exists(unitDir + agentUnit) {
		if err := h.systemctl(ctx, "disable", "--now", agentUnit); err != nil {
			return err
		}
		_ = h.systemctl(ctx, "reset-failed", agentUnit)
		_ = h.systemctl(ctx, "stop", sliceUnit)
	}
	for _, dir := range []string{in.Store, runDir} {
		if err := removeTree(h.Root + dir); err != nil {
			return err
		}
	}
	// From here on, a restart does not resume the removal.
	if err := h.systemctl(ctx, "disable", watchUnit); err != nil && h.exists(unitDir+watchUnit) {
		return err
	}
	for _, path := range []string{unitDir + agentUnit, unitDir + sliceUnit, unitDir + watchUnit, config.DefaultFile, in.program()} {
		if err := removeFiles(h.Root+path, file{path: h.Root + path}.previous()); err != nil {
			return err
		}
	}
	if err := os.RemoveAll(h.Root + stateDir); err != nil {
		return err
	}
	// The unit's StateDirectory exists even if the cache is elsewhere.
	for _, dir := range []string{filepath.Dir(stateDir), filepath.Dir(in.program()), in.Dir, "/var/lib/muster"} {
		if strings.Contains(dir, "muster") { // not a directory such as /usr/local/bin
			_ = syscall.Rmdir(h.Root + dir) // only if empty
		}
	}
	return h.systemctl(ctx, "daemon-reload")
}

// unmountAll ends the agent's remaining mounts. It fails if anything else is mounted in the directories to be deleted.
func (h *Host) unmountAll(ctx context.Context, store string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for _, dir := range []string{runDir, store} {
		dir, err := filepath.EvalSymlinks(h.Root + dir)
		if err != nil {
			continue
		}
		mounts, err := mountinfo.GetMounts(mountinfo.PrefixFilter(dir))
		if err != nil {
			return err
		}
		for _, m := range mounts {
			if m.Mountpoint == dir {
				continue // the cache may have its own file system
			}
			if _, err := mountd.Unmount(ctx, m.Mountpoint); err != nil {
				return fmt.Errorf("unmount %s: %w", m.Mountpoint, err)
			}
		}
	}
	return nil
}

// removeTree deletes a directory. A mount point or a symbolic link stays, because the site made it, and is emptied.
func removeTree(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
	}
	_ = syscall.Rmdir(dir)
	return err
}
