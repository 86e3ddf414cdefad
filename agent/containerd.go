package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/mounts"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// serveContainerd answers containerd on the agent's socket. An agent that cannot is one all the same, and so is one without root.
func (a *Agent) serveContainerd(s *control.Server) (closes func()) {
	if os.Geteuid() != 0 {
		return func() {}
	}
	sn, err := snapshotter.New(a.ctx, snapshotter.Options{
		Dir: filepath.Join(a.o.Store.Dir(), "state", "containerd"), Images: containerdImages{a}, Trees: a.o.Trees, RequireLazy: a.o.RequireLazy, Log: a.o.Log,
	})
	if err != nil {
		a.log.Warn("containerd finds no snapshotter here", "cause", err)
		return func() {}
	}
	sn.Register(s.Also())
	return func() { _ = sn.Close() }
}

// containerdImages mounts images for the snapshotter.
type containerdImages struct{ a *Agent }

var _ snapshotter.Images = containerdImages{}

func (c containerdImages) Resolve(ctx context.Context, name, manifest string) (string, error) {
	ref, err := origin.ParseReference(name)
	if err != nil {
		return "", err
	}
	if ref.IsLocal() {
		return "", fmt.Errorf("image %s: containerd pulls from registries only", name)
	}
	if err := c.a.o.Images(ref.String()); err != nil {
		return "", err
	}
	if manifest != "" {
		d, err := ztoc.ParseDigest(manifest)
		return ref.WithDigest(d).String(), err
	}
	if ref.Digest != "" {
		return ref.String(), nil
	}
	img, err := c.a.resolver.Anonymous(ctx, ref.String(), "")
	return ref.WithDigest(img.Digest).String(), err
}

func (c containerdImages) Stage(ctx context.Context, image string, lazy bool) (got snapshotter.Staged, err error) {
	if got = c.unpacked(ctx, image); got.Dir != "" {
		return got, nil
	}
	j, err := c.stage(ctx, snapshotter.Tree{Image: image}, lazy, true)
	if err == nil {
		_, err = j.loadImage(ctx)
	} else if errors.Is(err, snapshotter.ErrNoMount) {
		err = nil // Mount will say so
	}
	if err != nil {
		return got, err
	}
	for _, d := range j.image.Load().DiffIDs {
		got.DiffIDs = append(got.DiffIDs, string(d))
	}
	got.Whole = j.session.Plan.NotLazy
	return got, nil
}

// unpacked looks for a whole image in the site's trees. Where the origin does not answer, or not the agent, it finds none.
func (c containerdImages) unpacked(ctx context.Context, image string) (got snapshotter.Staged) {
	if len(c.a.o.Trees) == 0 {
		return got
	}
	img, err := c.a.resolver.Anonymous(ctx, image, "")
	if err != nil {
		return got
	}
	for _, d := range img.DiffIDs {
		got.DiffIDs = append(got.DiffIDs, string(d))
	}
	got.Dir = c.a.o.Trees.Image(string(ztoc.DigestOf(img.Config)))
	return got
}

func (c containerdImages) Layers(ctx context.Context, image string) (layers []snapshotter.Layer, done func(), err error) {
	o := c.order(snapshotter.Tree{Image: image})
	o.NoMount, o.Ready = true, control.Complete
	j, err := c.a.begin(o)
	if err != nil {
		return nil, nil, err
	}
	reading, cancel := context.WithCancelCause(ctx)
	go func() { // whoever waits for a byte waits for the stage
		s, err := j.until(reading, control.HostState.Done)
		if s.Phase == control.PhaseFailed {
			err = &control.Error{Text: s.Error, Code: s.Code}
		}
		if err != nil {
			cancel(err)
		}
	}()
	done = func() { cancel(nil) }
	defer func() {
		if err != nil {
			done()
		}
	}()

	img, err := j.loadImage(reading)
	if err != nil {
		return nil, nil, err
	}
	for i, l := range img.Layers {
		n := j.session.Plan.Number(l.Digest)
		if n < 0 {
			return nil, nil, fmt.Errorf("layer %s is not in the plan: %w", l.Digest, ztoc.ErrMismatch)
		}
		layers = append(layers, snapshotter.Layer{
			DiffID: string(img.DiffIDs[i]), Open: func() io.Reader { return j.session.Blobs[n].Reader(reading) },
		})
	}
	return layers, done, nil
}

func (c containerdImages) Mount(ctx context.Context, t snapshotter.Tree) (string, error) {
	j, err := c.stage(ctx, t, false, false)
	if err != nil {
		return "", err
	}
	return j.mount.Dir(), nil
}

func (c containerdImages) order(t snapshotter.Tree) resolve.Request {
	return resolve.Request{
		Job: resolve.ContainerdJob, Image: t.Image, Layers: t.Layers, Hosts: []peer.Host{c.a.node.Self()}, Ready: control.Mounted,
	}
}

// stage begins the order for a tree, or joins it, and waits until it is mounted; with soon only until nothing but fetching layers whole, or the mounting itself, is
// left to be done.
func (c containerdImages) stage(ctx context.Context, t snapshotter.Tree, lazy, soon bool) (*job, error) {
	o := c.order(t)
	o.Lazy = lazy
	for {
		j, err := c.a.begin(o)
		if err != nil {
			return nil, err
		}
		s, err := j.until(ctx, func(s control.HostState) bool {
			return s.Done() || soon && (s.Phase == "fetch" && j.session.Plan.NotLazy != "" ||
				slices.ContainsFunc(s.Phases, func(p control.Phase) bool { return p.Name == control.PointIndexed }))
		})
		if err != nil {
			return nil, err
		}
		if !s.Done() {
			return j, nil
		}
		if s.Phase == control.PhaseFailed {
			<-j.finished // so that the next one is not taken for this
			if j.mountFailed.Load() {
				return j, fmt.Errorf("%w: %s", snapshotter.ErrNoMount, s.Error)
			}
			return nil, &control.Error{Text: s.Error, Code: s.Code}
		}
		if mounts.IsAlive(j.mount.Dir()) {
			return j, nil
		}
		// Somebody has taken the mount away, or it died too often.
		c.a.log.Warn("an image of containerd's is mounted again", "image", t.Image)
		if err := c.a.end(j); err != nil {
			return nil, err
		}
	}
}

func (c containerdImages) End(image string) error {
	var err error
	for _, j := range c.a.jobsOf(resolve.ContainerdJob, 0) {
		if j.request().Image == image {
			err = errors.Join(err, c.a.end(j))
		}
	}
	return err
}

func (c containerdImages) Staged() (images []string) {
	for _, j := range c.a.jobsOf(resolve.ContainerdJob, 0) {
		images = append(images, j.request().Image)
	}
	slices.Sort(images)
	return slices.Compact(images)
}
