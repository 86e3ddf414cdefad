package open

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/outage"
)

// fromTasks opens an image together with the launch's other nodes. On the route directServing, the node opens it directly, and
// joins in the background so that they do not wait for it.
func (s *start) fromTasks(ctx context.Context, way route) (*image.Image, func(), error) {
	q, o, err := s.request(ctx)
	if err != nil {
		return nil, nil, err
	}
	member, err := s.memberOptions(&s.launch, o)
	if err != nil {
		return nil, nil, err
	}
	if s.StagedOnly { // otherwise the members read that copy
		q.OwnCopy = s.ownCopy()
	}
	l := s.launch
	if s.earlierStarts > 0 {
		l.Step = fmt.Sprint(l.Step, " start ", s.earlierStarts+1)
	}
	j := jobswarm.Options{
		Launch: l, Group: groupOf(l, s.ref, o.Platform, s.version), Networks: s.Config.Network.Data, Member: member, Cached: s.last.Layers,
		FromCaches: s.fromCaches, LaunchKey: s.launchKey,
		Brief: s.stepWaited && s.ref.IsLocal(), // giving up too early does little harm there
	}
	if s.solo != nil {
		j.Checkpoint = s.solo.Checkpoint
	}
	join := func(ctx context.Context, o image.Options) (*image.Image, func(), error) {
		img, leave, err := jobswarm.Join(ctx, j, q, o)
		switch {
		case err == nil:
			s.imageWait.set(false)
			if img.Fallback != "" && s.StagedOnly {
				jobswarm.NoteAbsence(l)
			}
		case errors.Is(err, jobswarm.ErrNoPeers):
			s.imageWait.setText(jobswarm.Advice(err))
		}
		return img, leave, err
	}
	if way == withTasks {
		began := time.Now()
		j.Downloads = new(atomic.Bool)
		img, leave, err := join(ctx, o)
		s.downloadsWithTasks = j.Downloads.Load()
		heldUp := s.earlierStarts > 0 && time.Since(began) >= SlowStart
		s.stepWait.set(heldUp || errors.Is(err, jobswarm.ErrNoPeers))
		return img, leave, err
	}

	s.solo.draft("")
	j.Own = jobswarm.NewOwnStart()
	var shared *image.Image
	var leave func()
	var joinErr error
	joining, cancel := context.WithCancel(context.WithoutCancel(ctx))
	joined, quiet := make(chan struct{}), o
	quiet.Progress = nil
	go func() {
		defer close(joined)
		shared, leave, joinErr = join(joining, quiet)
	}()
	img, err := s.openCached(ctx, s.ref, s.last, s.options)
	if err != nil {
		s.reason = startedTogether
		j.Own.Fail()
		defer context.AfterFunc(ctx, cancel)()
		<-joined
		return shared, leave, joinErr
	}
	j.Own.Succeed(s.solo.openedBesideSwarm(img))
	var recording sync.WaitGroup
	recording.Go(func() {
		<-joined
		if joinErr != nil {
			s.solo.saveIfNoticeable()
		}
	})
	return img, func() {
		cancel()
		recording.Wait()
		if joinErr == nil {
			_ = shared.Close()
			leave()
		}
	}, nil
}

// openCached opens an image directly, unless its tag may have moved: the other nodes would then run another version.
func (p Opener) openCached(ctx context.Context, ref origin.Reference, cached origin.Image, o image.Options) (*image.Image, error) {
	if ref.IsLocal() || ref.Digest != "" {
		return p.direct(ctx, ref.String(), ref, o)
	}
	repo, err := p.repository(ref)
	if err != nil {
		return nil, err
	}
	if !p.pullPolicy().PrefersCache() && !isCurrent(ctx, repo, cached, o) {
		return nil, errors.New("the cached image may be outdated") // the caller then waits for the version of the job's other nodes
	}
	o.Repo, o.Alone = repo, true
	confirmedAt := time.Now()
	img, err := image.OpenResolved(ctx, cached, repo, o)
	if err == nil {
		img.ResolvedAt = confirmedAt
	}
	return img, err
}

// isCurrent reports whether the registry confirms at once that its tag still means a cached image.
func isCurrent(ctx context.Context, repo origin.Repository, cached origin.Image, o image.Options) (current bool) {
	_, _ = outage.ContactOf(o.Store, repo.Reference()).Try(ctx, func(ctx context.Context) (err error) {
		current, err = origin.Revalidate(ctx, repo, cached, o.Platform)
		return err
	})
	return current
}

// cachedVersion returns the version of an image that this node has resolved last.
func cachedVersion(ref origin.Reference, o image.Options) (origin.Image, error) {
	return image.CachedVersion(o.Store, ref, cmp.Or(ref.Digest, o.LastDigest), o.Platform)
}

// hasLayers reports whether the cache has all layers of img. It is false for an image without layers, such as the zero value.
func hasLayers(cache *store.Store, img origin.Image) bool {
	incomplete := func(layer origin.Descriptor) bool { return cache.Present(layer.Ref()) < layer.Size }
	return len(img.Layers) > 0 && !slices.ContainsFunc(img.Layers, incomplete)
}
