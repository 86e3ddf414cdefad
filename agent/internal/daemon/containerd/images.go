package containerd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd/client"
	"github.com/muster-hpc/muster/agent/internal/daemon/jobmount"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// images mounts images for the snapshotter.
type images struct {
	Options
	pins       *pinTable
	diffIDs    *diffIDs
	usage      *usageTable
	refusals   *refusalTable
	containerd *client.Client
}

var (
	_ snapshotter.Images  = images{}
	_ snapshotter.Trimmer = images{}
)

func (c images) Resolve(ctx context.Context, name, manifest string) (string, error) {
	ref, err := origin.ParseReference(name)
	if err != nil {
		return "", err
	}
	if ref.IsLocal() {
		return "", fmt.Errorf("image %s: containerd pulls from registries only", name)
	}
	if err := c.Allowed(ref.String()); err != nil {
		return "", err
	}
	if ref.Digest != "" {
		ref.Tag = "" // the result has a tag only if containerd has pulled the image by it
	}
	if manifest != "" {
		d, err := ztoc.ParseDigest(manifest)
		return ref.WithDigest(d).String(), err
	}
	if ref.Digest != "" {
		return ref.String(), nil
	}
	img, err := c.Swarm.Resolver.Direct(ctx, ref.String(), c.WithFileSecret(ref.String(), nil))
	return ref.WithDigest(img.Digest).String(), err
}

func (c images) Stage(ctx context.Context, image string, lazy bool) (got snapshotter.Staged, err error) {
	if got = c.unpacked(ctx, image); got.Dir != "" {
		return got, nil
	}
	defer c.usage.hold(image)()
	j, err := c.stage(ctx, snapshotter.Tree{Image: image}, lazy, true)
	if err == nil {
		_, err = j.LoadImage(ctx)
	} else if errors.Is(err, snapshotter.ErrNoMount) {
		err = nil // Mount will say so
	}
	if err == nil {
		err = c.diffIDs.admit(ctx, *j.Image(), c.pins.records())
	}
	if err == nil {
		err = c.pins.add(image, *j.Image(), false)
	}
	if err != nil {
		return got, err
	}
	c.refusals.remove(image) // the registry has accepted a new pull
	for _, d := range j.Image().DiffIDs {
		got.DiffIDs = append(got.DiffIDs, string(d))
	}
	got.Whole = j.Session.Plan.NotLazy
	return got, nil
}

// unpacked looks for a whole image in the site's trees. Where the origin does not answer, or not the agent, it finds none.
func (c images) unpacked(ctx context.Context, image string) (got snapshotter.Staged) {
	if len(c.Trees) == 0 {
		return got
	}
	img, err := c.Swarm.Resolver.Direct(ctx, image, c.WithFileSecret(image, nil))
	if err != nil {
		return got
	}
	for _, d := range img.DiffIDs {
		got.DiffIDs = append(got.DiffIDs, string(d))
	}
	got.Dir = c.Trees.Image(string(ztoc.DigestOf(img.Config)))
	return got
}

func (c images) Layers(ctx context.Context, image string) (layers []snapshotter.Layer, done func(), err error) {
	o := c.request(snapshotter.Tree{Image: image, Layers: c.pins.get(image).Layers})
	o.NoMount, o.Ready = true, control.Complete
	release := c.usage.hold(image)
	j, err := c.Swarm.Begin(o)
	if err != nil {
		release()
		return nil, nil, err
	}
	reading, cancel := context.WithCancelCause(ctx)
	context.AfterFunc(reading, release)
	go func() { // whoever waits for a byte waits for the stage
		endWait := j.BeginWait(o)
		s, err := j.Until(reading, control.HostState.Done)
		endWait()
		if s.Phase == control.PhaseFailed {
			err = &control.Error{Text: s.Error, Code: s.Code}
			if s.Code == control.CodeNotFound || s.Code == control.CodeUnauthorized {
				err = fmt.Errorf("%w: %w", snapshotter.ErrUnavailable, err)
			}
		}
		for err == nil && j.Session.Complete() { // from now on, nothing fetches what gets lost
			err = await.Sleep(reading, blob.PollInterval)
		}
		cancel(cmp.Or(err, fmt.Errorf("image %s was evicted from the cache while it was being unpacked", image)))
	}()
	defer func() {
		if err != nil {
			cancel(nil)
		}
	}()

	img, err := j.LoadImage(reading)
	if err != nil && j.Plan() == nil { // the job has failed, and its state says how
		<-reading.Done()
		err = context.Cause(reading)
	}
	if err != nil {
		return nil, nil, err
	}
	for i, l := range img.Layers {
		n := j.Session.Plan.Number(l.Digest)
		if n < 0 {
			return nil, nil, fmt.Errorf("layer %s is not in the plan: %w", l.Digest, ztoc.ErrMismatch)
		}
		layers = append(layers, snapshotter.Layer{
			DiffID: string(img.DiffIDs[i]), Open: func() io.Reader { return j.Session.Blobs[n].Reader(reading) },
		})
	}
	return layers, func() { cancel(nil) }, nil
}

func (c images) Mount(ctx context.Context, t snapshotter.Tree) (string, error) {
	if _, err := c.diffIDs.firstWrong(c.pins.get(t.Image).image.Lowest(t.Layers)); err != nil {
		return "", fmt.Errorf("%w; delete the containers that use it, and pull the image again", err)
	}
	if err := c.refusals.cause(t); err != nil {
		return "", fmt.Errorf("it has to be pulled again, since %w; to use another repository, first delete the containers and images that share its layers", err)
	}
	defer c.usage.hold(t.Image)()
	j, err := c.stage(ctx, t, false, false)
	if err != nil {
		return "", err
	}
	if err := c.checkResumable(ctx, j); err != nil {
		return "", err
	}
	c.mounted(j)
	return jobmount.Of(j).Dir(), nil
}

// mounted records that a job's image may be mounted again without its registry.
func (c images) mounted(j *swarm.Job) {
	if q, img := j.Request(), j.Image(); img != nil && q.Layers == 0 {
		if err := c.pins.add(q.Image, *img, true); err != nil {
			c.Swarm.Log.Warn("cannot pin an image; it will need its registry after a reboot", "image", q.Image, "cause", err)
		}
	}
}

// requestOf returns the part of a tree's request that identifies its job. A job keeps its indexes across reboots, so a stricter rule
// for them makes another job.
func (c images) requestOf(t snapshotter.Tree) resolve.Request {
	ref, _ := origin.ParseReference(t.Image) // Resolve has returned it
	q := resolve.Request{Job: resolve.ContainerdJob, Image: t.Image, Layers: t.Layers, TrustAttached: ref.Tag != "", BuiltIndexes: t.BuiltIndexes}
	q.Revision = c.Swarm.Resolver.IndexTrust(q).Key("")
	return q
}

func (c images) request(t snapshotter.Tree) resolve.Request {
	q := c.requestOf(t)
	q.Hosts, q.Ready = []peer.Host{c.Swarm.Node.Self()}, control.Mounted
	q.Secret, q.Pulled = c.Mirror.Secrets.Of(t.Image), c.pins.restore(t.Image)
	for _, j := range c.jobs(t.Image) {
		if !hasLogin(q) { // the mirror has forgotten it
			q.Secret = j.Request().Secret
		}
	}
	q.Secret = c.WithFileSecret(t.Image, q.Secret)
	return q
}

func hasLogin(q resolve.Request) bool { return origin.Secrets(q.Secret).HasLogin() }

func (c images) jobs(image string) []*swarm.Job {
	return slices.DeleteFunc(c.Swarm.JobsOf(resolve.ContainerdJob, 0), func(j *swarm.Job) bool { return j.Request().Image != image })
}

// renew gives an incomplete image the credentials of a newer pull, and resumes its download. Its own may have expired,
// or were lost in a restart. The snapshotter does not hear of that pull, because containerd has the layers.
func (c images) renew() {
	for _, j := range c.Swarm.JobsOf(resolve.ContainerdJob, 0) {
		s, q := j.Progress.State(), j.Request()
		secret := c.Mirror.Secrets.Of(q.Image)
		if s.Ready == control.Complete || secret == nil {
			continue
		}
		secret = c.WithFileSecret(q.Image, secret)
		if maps.Equal(secret, q.Secret) {
			continue
		}
		c.retry(j, secret)
		c.refusals.remove(q.Image)
	}
}

// retry continues a job's download with a secret.
func (c images) retry(j *swarm.Job, secret map[string]string) {
	j.ReplaceSecret(secret)
	q, s := j.Request(), j.Progress.State()
	q.Pulled = c.pins.restore(q.Image)
	if !await.Closed(j.Finished()) || s.Mount == "" && !q.Pulled {
		return
	}
	if s.Phase != control.PhaseFailed { // otherwise the finished job would satisfy the request
		q.Ready = control.Complete
	}
	c.resume(q)
}

// resume starts a job that nobody waits for.
func (c images) resume(q resolve.Request) {
	j, err := c.Swarm.Begin(q)
	if err == nil && q.Pulled && c.pins.get(q.Image).Name == "" { // containerd has removed the image meanwhile
		err = c.Swarm.End(j)
	}
	if err != nil {
		c.Swarm.Log.Warn("cannot resume the download of an image", "image", q.Image, "cause", err)
	}
}

// stage begins the order for a tree, or joins it, and waits until it is mounted; with soon only until nothing but fetching layers whole, or the mounting itself, is
// left to be done.
func (c images) stage(ctx context.Context, t snapshotter.Tree, lazy, soon bool) (*swarm.Job, error) {
	o := c.request(t)
	o.Lazy = lazy
	for {
		j, err := c.Swarm.Begin(o)
		if err != nil {
			return nil, err
		}
		endWait := j.BeginWait(o)
		s, err := j.Until(ctx, func(s control.HostState) bool {
			mounted := s.Ready != "" && s.Mount != "" // another request may be waiting for the whole image
			return s.Done() || mounted || soon && (s.Phase == "fetch" && j.Session.Plan.NotLazy != "" ||
				slices.ContainsFunc(s.Phases, func(p control.Phase) bool { return p.Name == control.PointIndexed }))
		})
		endWait()
		if err != nil {
			return nil, err
		}
		if !s.Done() {
			return j, nil
		}
		if s.Phase == control.PhaseFailed {
			<-j.Finished() // so that the next one is not taken for this
			if jobmount.Of(j).Failed() {
				return j, fmt.Errorf("%w: %s", snapshotter.ErrNoMount, s.Error)
			}
			return nil, &control.Error{Text: s.Error, Code: s.Code}
		}
		if mounts.IsAlive(jobmount.Of(j).Dir()) {
			return j, nil
		}
		// Somebody has taken the mount away, or it died too often.
		c.Swarm.Log.Warn("remounted a containerd image", "image", t.Image)
		if err := c.Swarm.End(j); err != nil {
			return nil, err
		}
	}
}

func (c images) End(image string) error {
	err := errors.Join(c.endJobs(image), c.pins.remove(image))
	c.usage.forget(image)
	c.refusals.remove(image)
	return errors.Join(err, c.endJobs(image)) // one that resume has started meanwhile
}

func (c images) endJobs(image string) (err error) {
	for _, j := range c.jobs(image) {
		err = errors.Join(err, c.Swarm.End(j))
	}
	return err
}

func (c images) Trim(image string, layers int) error {
	var err error
	for _, j := range c.jobs(image) {
		if n := j.Request().Layers; n == 0 || n > layers {
			err = errors.Join(err, c.Swarm.End(j))
		}
	}
	c.usage.forgetIdle(image)
	return errors.Join(err, c.pins.trim(image, layers))
}

func (c images) Staged() []string {
	names := c.pins.names()
	for _, j := range c.Swarm.JobsOf(resolve.ContainerdJob, 0) {
		names = append(names, j.Request().Image)
	}
	slices.Sort(names)
	return slices.Compact(names)
}
