package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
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
	pins, err := loadPins(a.o.Store)
	if err != nil {
		a.log.Warn("cannot read all pins; some images will need their registry after a reboot", "cause", err)
	}
	images := containerdImages{a, pins}
	a.mirror.Secrets.Renewed = images.renew // before the mirror listens
	sn, err := snapshotter.New(a.ctx, snapshotter.Options{
		Dir: filepath.Join(a.o.Store.Dir(), "state", "containerd"), Images: images,
		Trees: a.o.Trees, RequireLazy: a.o.RequireLazy, Log: a.o.Log,
		Unpack: func(ref string) bool { return origin.InRepositories(ref, a.o.Unpack) },
	})
	if err != nil {
		a.log.Warn("the containerd snapshotter is unavailable", "cause", err)
		snapshotter.RegisterUnavailable(s.Also(), err)
		return func() {}
	}
	sn.Register(s.Also())
	for _, j := range a.jobsOf(resolve.ContainerdJob, 0) { // an earlier version did not pin what it mounted
		a.work.Go(func() {
			if s, err := j.until(a.ctx, control.HostState.Done); err == nil && s.Mount != "" {
				images.mounted(j)
			}
		})
	}
	ctx, stop := context.WithCancel(a.ctx)
	var limiter sync.WaitGroup
	if a.o.DiskLimit > 0 {
		limiter.Go(func() { limitDisk(ctx, a.o.Store, a.o.DiskLimit, a.o.Log) })
	}
	return func() {
		stop()
		limiter.Wait()
		_ = sn.Close()
	}
}

// containerdImages mounts images for the snapshotter.
type containerdImages struct {
	a    *Agent
	pins *containerdPins
}

var (
	_ snapshotter.Images  = containerdImages{}
	_ snapshotter.Trimmer = containerdImages{}
)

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
	if err == nil {
		err = c.pins.add(image, *j.image.Load(), false)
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
	o := c.order(snapshotter.Tree{Image: image, Layers: c.pins.layers(image)})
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
			if s.Code == control.CodeNotFound || s.Code == control.CodeUnauthorized {
				err = fmt.Errorf("%w: %w", snapshotter.ErrUnavailable, err)
			}
		}
		for err == nil && j.session.Complete() { // from now on, nothing fetches what gets lost
			err = await.Sleep(reading, blob.PollInterval)
		}
		cancel(cmp.Or(err, fmt.Errorf("image %s was evicted from the cache while it was being unpacked", image)))
	}()
	defer func() {
		if err != nil {
			cancel(nil)
		}
	}()

	img, err := j.loadImage(reading)
	if err != nil && j.resolution.Plan() == nil { // the job has failed, and its state says how
		<-reading.Done()
		err = context.Cause(reading)
	}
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
	return layers, func() { cancel(nil) }, nil
}

func (c containerdImages) Mount(ctx context.Context, t snapshotter.Tree) (string, error) {
	j, err := c.stage(ctx, t, false, false)
	if err != nil {
		return "", err
	}
	c.mounted(j)
	return j.mount.Dir(), nil
}

// mounted records that a job's image may be mounted again without its registry.
func (c containerdImages) mounted(j *job) {
	if q, img := j.request(), j.image.Load(); img != nil && q.Layers == 0 {
		if err := c.pins.add(q.Image, *img, true); err != nil {
			c.a.log.Warn("cannot pin an image; it will need its registry after a reboot", "image", q.Image, "cause", err)
		}
	}
}

func (c containerdImages) order(t snapshotter.Tree) resolve.Request {
	q := resolve.Request{
		Job: resolve.ContainerdJob, Image: t.Image, Layers: t.Layers, Hosts: []peer.Host{c.a.node.Self()}, Ready: control.Mounted,
		Secret: c.a.mirror.Secrets.Of(t.Image), Pulled: c.pins.restore(t.Image),
	}
	for _, j := range c.jobs(t.Image) {
		if q.Secret == nil { // the mirror has forgotten it
			q.Secret = j.request().Secret
		}
	}
	return q
}

func (c containerdImages) jobs(image string) []*job {
	return slices.DeleteFunc(c.a.jobsOf(resolve.ContainerdJob, 0), func(j *job) bool { return j.request().Image != image })
}

// renew gives an incomplete image the credentials of a newer pull, and resumes its download. Its own may have expired,
// or were lost in a restart. The snapshotter does not hear of that pull, because containerd has the layers.
func (c containerdImages) renew() {
	for _, j := range c.a.jobsOf(resolve.ContainerdJob, 0) {
		s, q := j.progress.State(), j.request()
		secret := c.a.mirror.Secrets.Of(q.Image)
		if s.Ready == control.Complete || secret == nil || maps.Equal(secret, q.Secret) {
			continue
		}
		j.mu.Lock()
		j.req.Secret = secret
		j.mu.Unlock()
		if s.Mount != "" {
			j.saveSecret()
		}
		if s.Mount != "" && await.Closed(j.finished) {
			q.Ready, q.Secret, q.Pulled = control.Complete, secret, c.pins.restore(q.Image)
			if _, err := c.a.begin(q); err != nil {
				c.a.log.Warn("cannot resume the download of an image", "image", q.Image, "cause", err)
			}
		}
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
			mounted := s.Ready != "" && s.Mount != "" // another request may be waiting for the whole image
			return s.Done() || mounted || soon && (s.Phase == "fetch" && j.session.Plan.NotLazy != "" ||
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
		c.a.log.Warn("remounted a containerd image", "image", t.Image)
		if err := c.a.end(j); err != nil {
			return nil, err
		}
	}
}

func (c containerdImages) End(image string) error {
	var err error
	for _, j := range c.jobs(image) {
		err = errors.Join(err, c.a.end(j))
	}
	return errors.Join(err, c.pins.remove(image))
}

func (c containerdImages) Trim(image string, layers int) error {
	var err error
	for _, j := range c.jobs(image) {
		if n := j.request().Layers; n == 0 || n > layers {
			err = errors.Join(err, c.a.end(j))
		}
	}
	return errors.Join(err, c.pins.trim(image, layers))
}

func (c containerdImages) Staged() []string {
	images := c.pins.names()
	for _, j := range c.a.jobsOf(resolve.ContainerdJob, 0) {
		images = append(images, j.request().Image)
	}
	slices.Sort(images)
	return slices.Compact(images)
}
