package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/source/filecache"
	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/ztoc"
)

// renewInterval is how often a Lease looks for an agent that has stopped.
const renewInterval = time.Second

// minMountWait is the least time for opening a leased image that is worth reporting to the agent.
const minMountWait = 100 * time.Millisecond

// LeaseOptions are those of package agent.
type LeaseOptions struct {
	Socket     string
	Direct     func(origin.Image) (fetch.Origin, error)
	OnFileRead func(bytes int64)
}

// A Lease keeps an image staged by the node's agent, for a process that mounts it by itself. It is renewed when the agent
// restarts. Meanwhile, and if the agent fails, the layers come from LeaseOptions.Direct.
type Lease struct {
	socket string
	client *control.Client
	direct fetch.Origin
	cancel context.CancelFunc
	ended  chan struct{}
	// These are set before the image is opened.
	donors     []ztoc.Digest
	uncached   bool
	onFileRead func(bytes int64) // nil unless direct reads a file

	mu      sync.Mutex
	term    term
	stages  leasedStages
	revoked bool
	image   *image.Image // nil while it is being opened
}

// leasedStages are the last two stages that a lease has had.
type leasedStages struct {
	earlier, latest string
	since           time.Time // when latest replaced earlier
}

// OpenLeased opens an image through the node's agent. Each node in q.Hosts makes the same call. Of o, the store and the
// fields that concern presentation apply. Close the image before the Lease.
func OpenLeased(ctx context.Context, lo LeaseOptions, q control.StageRequest, o image.Options) (*image.Image, *Lease, error) {
	client, err := control.Dial(lo.Socket)
	if err != nil {
		return nil, nil, err
	}
	sockets := seam.SocketsIn(ctx)
	seam.Set(client, sockets)
	holding, cancel := context.WithCancel(seam.WithSockets(context.Background(), sockets))
	l := &Lease{socket: lo.Socket, client: client, cancel: cancel, ended: make(chan struct{})}
	l.beginTerm(holding, "")
	granted := make(chan grant, 1)
	o.Alone, q.Exact = len(q.Hosts) <= 1, q.Exact || o.Squashfs || o.Trust == image.TrustBuilt
	go l.keep(holding, q, o.Progress, granted)
	ctx, stopOpening := context.WithCancel(ctx)
	defer stopOpening()
	defer context.AfterFunc(holding, stopOpening)()

	var g grant
	select {
	case g = <-granted:
	case <-ctx.Done():
		g.err = context.Cause(ctx)
	}
	staged := time.Now()
	img, err := l.open(ctx, g, lo, o)
	if err != nil {
		l.Close()
		return nil, nil, err
	}
	if took := time.Since(staged); took >= minMountWait {
		reportWait(client, control.ReadWaitRequest{Job: g.term.job, Mounting: took})
	}
	return img, l, nil
}

// A grant is the outcome of the first request.
type grant struct {
	control.LeasedImage
	term     term
	resolved origin.Image
	err      error
}

func decodeGrant(q control.StageRequest, leased control.LeasedImage, t term) grant {
	g := grant{LeasedImage: leased, term: t}
	ref, err := origin.ParseReference(q.Image)
	if err == nil {
		g.resolved, err = image.DecodeImage(g.Resolved, ref, q.Platform)
	}
	g.err = err
	return g
}

func (l *Lease) open(ctx context.Context, g grant, lo LeaseOptions, o image.Options) (*image.Image, error) {
	if g.err != nil {
		return nil, g.err
	}
	if o.Alone && isOtherFileSystem(ctx, g.resolved) {
		return nil, fmt.Errorf("%s is another file for the agent: %w", g.resolved.Ref.File, origin.ErrFileChanged)
	}
	// A directory is large, and is read from its source without the agent. An image's layers must outlast a registry's outage.
	o.Uncached = g.resolved.IsDirectory() && g.Store != "" && !isSameDir(g.Store, o.Store.Dir())
	l.uncached = o.Uncached
	o.ShortReadAhead = o.Alone && g.resolved.Ref.File != "" && !g.resolved.IsDirectory()
	var err error
	if l.direct, err = directSource(g.resolved, lo, o.Store); err != nil {
		return nil, err
	}
	if g.resolved.Ref.IsLocal() {
		l.onFileRead = lo.OnFileRead
	}
	if g.UseOwnCopy {
		return l.openOwnCopy(ctx, g, o)
	}
	// A user may trust less than the agent does. Opening the image then builds its indexes from the agent's layers.
	if o.Trust.For(g.resolved.Ref) <= max(image.IndexTrust(g.IndexTrust), image.TrustAttached) {
		// The scope is named after the indexes, so that a later lease finds them again, and no other image uses them.
		o.Job = "lease " + store.Key(fmt.Sprint(g.Indexes)+string(g.Reuse))
		for _, layer := range g.resolved.Layers {
			if err := l.copyIndex(ctx, g, layer, o); err != nil {
				return nil, fmt.Errorf("index of layer %s: %w", layer.Digest, err)
			}
		}
		l.copyDonors(ctx, g, o.Store, o.Job)
	}
	image.Keep(o.Store, g.resolved, o.Platform)
	if g.Profile != nil {
		_ = image.KeepProfile(o.Store, g.resolved, o.Job, g.Profile) // it only saves time
	}
	img, err := OpenOwn(ctx, g.resolved, leasedBlobs{l}, o)
	if err != nil {
		return nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.revoked {
		return nil, errors.Join(ztoc.ErrIndex, img.Close())
	}
	img.Offline, img.Fallback = g.Offline, g.Fallback
	l.image = img
	return img, nil
}

// openOwnCopy opens the image as if there were no agent.
func (l *Lease) openOwnCopy(ctx context.Context, g grant, o image.Options) (*image.Image, error) {
	o.Repo, _ = l.direct.(origin.Repository) // without one, no index is looked up
	image.Keep(o.Store, g.resolved, o.Platform)
	img, err := image.OpenResolved(ctx, g.resolved, l.direct, o)
	if err != nil {
		return nil, err
	}
	img.Offline, img.Fallback = g.Offline, cmp.Or(g.Fallback, img.Fallback)
	return img, nil
}

// isOtherFileSystem reports whether this node's agent has read a path that leads elsewhere for this process, which may have
// mounts of its own. Unlike two nodes, the two must agree on whether the path is on a local disk.
func isOtherFileSystem(ctx context.Context, img origin.Image) bool {
	if img.File == nil {
		return false
	}
	here, there := userfile.Locate(ctx, img.Ref.File, nil), img.File.Location
	return here.LocalID != there.LocalID || here.Inode != there.Inode
}

func isSameDir(a, b string) bool {
	first, firstErr := os.Stat(a)
	second, secondErr := os.Stat(b)
	return firstErr == nil && secondErr == nil && os.SameFile(first, second)
}

// copyIndex caches the agent's index of a layer, if it has one and the cache has none.
func (l *Lease) copyIndex(ctx context.Context, g grant, layer origin.Descriptor, o image.Options) error {
	indexes, scope := layerindex.In(o.Store), layerindex.Job(o.Job)
	_, ok := g.Indexes[layer.Digest]
	if !ok || indexes.Has(layer.Digest, layerindex.Trusted) || indexes.Has(layer.Digest, scope) {
		return nil
	}
	return l.fetchIndex(ctx, g, layer, indexes, scope)
}

func (l *Lease) fetchIndex(ctx context.Context, g grant, layer origin.Descriptor, indexes layerindex.Store, scope layerindex.Scope) error {
	index := g.Indexes[layer.Digest]
	body, err := g.term.read(ctx, func(ctx context.Context) (io.ReadCloser, error) {
		return l.client.Read(ctx, control.ReadRequest{Job: g.term.job, Blob: layer.Ref(), Range: ztoc.Range{End: index.Size}, Index: true})
	})
	if err != nil {
		return err
	}
	defer body.Close()
	packed, err := io.ReadAll(body)
	if err != nil {
		return err
	}
	if ztoc.DigestOf(packed) != index.Digest {
		return ztoc.ErrMismatch
	}
	return indexes.Put(layer, scope, packed)
}

// keep holds the lease, and renews it until ctx ends or a running agent refuses.
func (l *Lease) keep(ctx context.Context, q control.StageRequest, progress *image.Progress, granted chan<- grant) {
	defer close(l.ended)
	var first grant
	err := l.hold(ctx, q, func(e control.LeaseEvent) {
		if e.Image == nil {
			progress.Staging(e.Present, e.Total)
			return
		}
		first = decodeGrant(q, *e.Image, l.current())
		granted <- first
	})
	if first.term.job == "" {
		granted <- grant{err: err}
		return
	}
	if first.UseOwnCopy {
		return
	}
	// The job's other nodes are not starting now, and the tag may have moved.
	q.Hosts, q.OwnCopy, q.Wanted = nil, "", ""
	q.Waited = -1                                                   // the program is already running
	if q.Pull == control.PullNever || first.resolved.Ref.IsFile() { // a renewal must not fail where the cache or the registry would do
		q.Pull = control.PullMissing
	}
	if ref := first.resolved.Ref; !ref.IsFile() {
		q.Image, q.TrustAttached = ref.WithDigest(first.resolved.Digest).String(), q.TrustAttached || ref.Digest == ""
	}
	for renewable := true; renewable && await.Sleep(ctx, renewInterval) == nil; {
		slog.Debug("renewing the lease of an image", "image", q.Image, "cause", err)
		q.Revision, renewable = rand.Text(), false
		err = l.hold(ctx, q, func(e control.LeaseEvent) { renewable = renewable || e.Image != nil })
		renewable = renewable || isAgentGone(err)
	}
}

func isAgentGone(err error) bool {
	e, ok := errors.AsType[*control.Error](err)
	return errors.Is(err, control.ErrNoAgent) || ok && e.Code == control.CodeNoAgent
}

// hold makes one request. Reads go to the agent from its first answer until the request or one of them fails.
func (l *Lease) hold(ctx context.Context, q control.StageRequest, each func(control.LeaseEvent)) error {
	request, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	answered := false
	err := control.HoldLease(request, l.socket, q, func(e control.LeaseEvent) {
		if e.Revoked {
			l.revoke(q.Image)
			return
		}
		if !answered {
			answered = true
			t := l.beginTerm(ctx, e.Job)
			context.AfterFunc(t.ctx, func() { cancel(context.Cause(t.ctx)) })
		}
		each(e)
	})
	err = cmp.Or(context.Cause(request), err, errors.New("the agent has ended the lease"))
	if answered {
		l.beginTerm(ctx, "")
	}
	return err
}

// revoke makes the image's reads fail, so that programs get errors instead of wrong files.
func (l *Lease) revoke(name string) {
	slog.Error("an index of the image is wrong, so it cannot be read any more", "image", name)
	l.cancel()
	l.mu.Lock()
	l.revoked = true
	img := l.image
	l.mu.Unlock()
	if img != nil {
		img.Abort()
	}
}

func (l *Lease) beginTerm(ctx context.Context, job string) term {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term.end != nil {
		l.term.end(nil)
	}
	if job != "" {
		l.stages = leasedStages{earlier: l.stages.latest, latest: job, since: time.Now()}
	}
	l.term.job = job
	l.term.ctx, l.term.end = context.WithCancelCause(ctx)
	return l.term
}

func (l *Lease) current() term {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.term
}

// Close ends the lease. The agent keeps what it has cached.
func (l *Lease) Close() {
	l.cancel()
	<-l.ended
	_ = l.client.Close()
	if c, ok := l.direct.(io.Closer); ok {
		_ = c.Close()
	}
}

// directSource returns where a lease reads an image's layers while there is no agent.
func directSource(img origin.Image, lo LeaseOptions, st *store.Store) (fetch.Origin, error) {
	direct, err := lo.Direct(img)
	if file, ok := direct.(*origin.File); !ok || file.Configured() {
		return direct, err
	}
	resolved := func(context.Context) (origin.Image, error) { return img, nil }
	return origin.OpenFile(img.Ref, origin.FileOptions{Identify: true, Resolved: resolved, History: filecache.Cache{Store: st}}), nil
}
