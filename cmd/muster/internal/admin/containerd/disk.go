package containerd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/moby/sys/mountinfo"
	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/identity"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// ErrNoRoom means that a change would fill a disk so far that kubelet might evict pods.
var ErrNoRoom = errors.New("not enough disk space")

// Space is an amount of a file system.
type Space struct{ Bytes, Inodes int64 }

// A Disk is a mounted file system. Hard links cannot leave a mount, even for another one of the same file system.
type Disk struct {
	Mountpoint string
	Device     string // major:minor
	Size, Free Space  // Free excludes what is reserved for root, as kubelet does
}

// DiskOf returns the disk that has a path, or would have it if it were created.
func DiskOf(path string) (d Disk, _ error) {
	resolved, err := filepath.EvalSymlinks(path)
	if errors.Is(err, fs.ErrNotExist) && path != filepath.Dir(path) {
		return DiskOf(filepath.Dir(path))
	} else if err != nil {
		return d, err
	}
	var st unix.Statfs_t
	if err := unix.Statfs(resolved, &st); err != nil {
		return d, &fs.PathError{Op: "statfs", Path: resolved, Err: err}
	}
	d.Size, d.Free = Space{int64(st.Blocks) * st.Bsize, int64(st.Files)}, Space{int64(st.Bavail) * st.Bsize, int64(st.Ffree)}
	mounts, err := mountinfo.GetMounts(nil)
	if m := hostpath.MountAt(mounts, resolved); m != nil {
		d.Mountpoint, d.Device = m.Mountpoint, fmt.Sprintf("%d:%d", m.Major, m.Minor)
	}
	return d, err
}

// Check returns ErrNoRoom if the disk would be more than limit percent full with need added.
func (d Disk) Check(need Space, limit int) error {
	spare := func(size, free int64) int64 { return free - size*int64(100-limit)/100 }
	if room := spare(d.Size.Bytes, d.Free.Bytes); room < need.Bytes {
		return fmt.Errorf("%w: %s needs %d MiB more to stay within %d%% full", ErrNoRoom, d.Mountpoint, (need.Bytes-room)>>20+1, limit)
	}
	if room := spare(d.Size.Inodes, d.Free.Inodes); d.Size.Inodes > 0 && room < need.Inodes { // btrfs has no limit
		return fmt.Errorf("%w: %s needs %d more inodes to stay within %d%% full", ErrNoRoom, d.Mountpoint, need.Inodes-room, limit)
	}
	return nil
}

// ImportSpace returns what Import needs if it has to copy the files.
func (c *Client) ImportSpace(ctx context.Context, from string) (need Space, _ error) {
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, criNamespace), 10*callTimeout)
	defer cancel()
	list, err := c.unpackedIn(ctx, from)
	if err != nil {
		return need, err
	}
	present := map[digest.Digest]bool{} // in muster's snapshotter, or counted
	var missing []digest.Digest
	for _, img := range list {
		for _, chain := range identity.ChainIDs(slices.Clone(img.diffIDs)) {
			if img.config.Labels[refLabel(muster)] != "" {
				present[chain] = true
			} else {
				missing = append(missing, chain)
			}
		}
	}
	for _, chain := range missing {
		if present[chain] {
			continue
		}
		usage, err := c.snapshotter(from).Usage(ctx, chain.String())
		if ignoreNotFound(err) != nil {
			return need, err
		}
		present[chain], need = true, Space{need.Bytes + usage.Size, need.Inodes + usage.Inodes}
	}
	return need, nil
}

// whileRoom runs f, and cancels it as soon as room returns an error. It is for writes whose size is not known ahead.
func whileRoom(ctx context.Context, room func() error, f func(context.Context) error) error {
	if room == nil {
		return f(ctx)
	}
	if err := room(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	for tick := time.Tick(pollInterval); ; {
		select {
		case err := <-done:
			return err
		case <-tick:
		}
		if err := room(); err != nil {
			cancel()
			<-done
			return err
		}
	}
}
