package open

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log/slog"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/ztoc"
)

// UsesAgent reports whether Open would fetch registry images through the node's agent. A user who has disabled indexes bypasses
// it, because it would still use those that are attached to the image.
func (p Opener) UsesAgent() bool { return p.Config.Run.Share && p.Config.Index.Use && p.hasAgent() }

// HasSeeds reports whether the agent may reach registries that this node cannot.
func (p Opener) HasSeeds() bool { return p.UsesAgent() && len(p.Config.Cluster.Seeds) > 0 }

func (p Opener) hasAgent() bool {
	_, err := os.Stat(p.Config.Agent.Socket)
	return err == nil
}

// agentIsStopped reports whether this node has the keys of an agent, but no agent.
func (p Opener) agentIsStopped() bool {
	_, err := os.Stat(p.Config.Cluster.Keys)
	return err == nil && !p.hasAgent()
}

func (p Opener) lease(ctx context.Context, q control.StageRequest, o image.Options) (*image.Image, func(), error) {
	if len(q.Hosts) == 0 {
		// Force the agent to resolve the tag again. If q.Job and q.Revision matched an existing lease, the agent would reuse that lease's
		// image, which may be outdated.
		q.Revision = rand.Text()
	}
	if q.Job != "" {
		q.IdleNodes = launch.Environment(os.Environ()).IdleNodes()
	}
	watched := p
	watched.onDownload = func(int64) {}
	options := agent.LeaseOptions{Socket: p.Config.Agent.Socket, OnFileRead: func(bytes int64) { watched.onDownload(bytes) }}
	options.Direct = func(img origin.Image) (fetch.Origin, error) {
		if q.Job != "" && q.OwnCopy != img.Digest { // an own copy is read without the agent anyway
			watched.onDownload = watchDownloads(img)
		}
		return watched.repository(img.Ref)
	}
	img, lease, err := agent.OpenLeased(ctx, options, q, o)
	if err != nil {
		return nil, nil, err
	}
	return img, lease.Close, nil
}

// ResolveThroughAgent returns what a name means now, to the agent or a seed. Unless p.Apptainer has that version, it waits until the agent
// could start it.
func (p Opener) ResolveThroughAgent(ctx context.Context, name string) (none origin.Image, _ error) {
	ref, err := parse(name)
	if err != nil {
		return none, err
	}
	secret, err := registries.Secret(ctx, p.Config, ref, origin.Docker())
	if err != nil {
		return none, err
	}
	q := control.StageRequest{Job: launch.Current().Job, Image: ref.String(), Secret: secret, Revision: rand.Text(), ForCopy: true}
	if last := p.Apptainer.Last(name); last.Find() != "" {
		record, _ := last.Record() // the real program leaves none
		q.OwnCopy, q.ForCopy = record.Image.Digest, record.Image.Digest == ""
	}
	ctx, endLease := context.WithCancel(ctx)
	defer endLease()
	var leased *control.LeasedImage
	err = control.HoldLease(ctx, p.Config.Agent.Socket, q, func(e control.LeaseEvent) {
		if e.Image != nil {
			leased = e.Image
			endLease()
		}
	})
	if leased == nil {
		return none, cmp.Or(err, control.ErrNoAgent)
	}
	if leased.Offline && ref.Digest == "" { // a seed of 0.4.0 has fallen back on its cache
		return none, origin.ErrUnreachable
	}
	return image.DecodeImage(leased.Resolved, ref, "")
}

// openWhole opens an image for a command that converts or indexes it. Such a command verifies the layers by itself, so it first copies
// them from the node's agent into the user's cache. The agent downloads nothing for an index that is to be attached: no job needs that
// build yet, and its whole layers would take the place of the few changed files that the first job fetches.
// done ends the time that reports count for a pull.
func (p Opener) openWhole(ctx context.Context, name string, ref origin.Reference, o image.Options) (_ *image.Image, done func(), _ error) {
	s := start{Opener: p, launch: launch.Current(), name: name, ref: ref, options: o}
	s.launch.Waited = p.Waited
	began := time.Now()
	var agentErr error
	var copied ztoc.Digest
	var leave func()
	if !ref.IsLocal() && p.UsesAgent() && !origin.HasOwnMirror(ref) && !p.hasCurrentVersion(ctx, ref, o) {
		copied, leave, agentErr = s.copyFromAgent(ctx, !o.Verified)
		if copied != "" {
			p.learn(p.tagOf(o.Store, ref, o.Platform), copied, began)
		}
		if o.OnResolved != nil {
			o.OnResolved = p.approveCopy(ctx, s.launch.Job, copied)
		}
		slog.Debug("copying the layers from the node's agent", "image", ref, "error", agentErr)
	}
	if sitepolicy.IsRefusal(agentErr) && !o.ForIndex {
		return nil, nil, agentErr
	}
	if p.HasSeeds() && p.isLike(agentErr, origin.ErrNotFound) && !p.reachesRegistry(ctx, ref) { // this node would wait in vain
		return nil, nil, agentErr
	}
	recordsItself := leave == nil && p.Pulls && s.launch.Job != ""
	s.countAgentAttempt(agentErr, time.Since(began), p.Waited.Lookup)
	record := newSoloRecord(s.launch, ref.String())
	if recordsItself {
		record.observe(&o, p.fromCaches)
		record.endSetup()
		record.draft("")
	}
	s.options, s.agentErr = o, agentErr
	var img *image.Image
	var err error
	if copied != "" { // the agent has confirmed the tag, perhaps through a seed
		img, err = s.openVersion(ctx, copied, false)
	} else {
		img, err = s.openAlone(ctx)
	}
	err = p.causeOf(err, agentErr)
	if err != nil {
		if leave != nil {
			leave()
		} else if recordsItself {
			record.record.State.Over = errors.Is(ctx.Err(), context.Canceled)
			record.failed(err)
			record.endCheckpoint(err, false)
		}
		return nil, nil, err
	}
	sentence := s.repeatedPull(img)
	if agentErr != nil && o.Verified && img.Fetched().OriginBytes > 0 {
		sentence = agentFailed(name, agentErr)
	}
	s.tell(sentence)
	if recordsItself {
		record.draft(control.PartPull)
		return img, func() { record.pulled(img, sentence) }, nil
	}
	return img, leave, nil
}

// reachesRegistry asks briefly whether this command has a route of its own, such as its user's proxy.
func (p Opener) reachesRegistry(ctx context.Context, ref origin.Reference) bool {
	repo, err := p.source(ref)
	if err != nil {
		return false
	}
	ctx, cancel := origin.FailFast(ctx)
	defer cancel()
	_, err = repo.Digest(ctx, cmp.Or(string(ref.Digest), ref.Tag))
	return !origin.Unavailable(err)
}

// causeOf returns the agent's error if this node cannot reach the registry by itself, and the agent has failed for another reason.
func (p Opener) causeOf(own, agentErr error) error {
	if !origin.Unavailable(own) {
		return own
	}
	isRefused := p.isLike(agentErr, store.ErrNoSpace) || p.isLike(agentErr, origin.ErrUnauthorized)
	isRefusedOnOnlyRoute := isRefused && p.HasSeeds()
	if isRefusedOnOnlyRoute || p.isLike(agentErr, origin.ErrNotFound) {
		return agentErr
	}
	return own
}

// hasCurrentVersion reports whether the user's caches have all layers, as far as the registry tells.
func (p Opener) hasCurrentVersion(ctx context.Context, ref origin.Reference, o image.Options) bool {
	last, err := cachedVersion(ref, o)
	if err != nil || !p.isCached(last, o.Store) {
		return false
	}
	repo, err := p.source(ref)
	if err != nil || ref.Digest != "" {
		return true
	}
	return isCurrent(ctx, repo, last, o)
}

// copyFromAgent returns the digest of the image that it has copied. A job's pull keeps its lease until leave is called, so that the agent
// counts the conversion too. With cachedOnly, the agent downloads nothing.
func (s *start) copyFromAgent(ctx context.Context, cachedOnly bool) (_ ztoc.Digest, leave func(), _ error) {
	secret, err := s.credentials(ctx)
	if err != nil {
		return "", nil, err
	}
	o := s.options
	q := control.StageRequest{
		Image: s.ref.String(), Platform: o.Platform, Secret: secret, Exact: true, ForCopy: true, Pull: s.pullPolicy(),
		Condition: control.LeaseCondition{CachedOnly: cachedOnly}, TrustAttached: true, // only the layers are read
	}
	if s.Pulls {
		q.Job, q.Waited, q.CredentialHelper = s.launch.Job, s.launch.Lookup, credhelper.Elapsed()
		q.Setup = s.launch.BesidesLookup(time.Now())
	}
	room := o.Store.Room()
	options := image.Options{Store: o.Store, Platform: o.Platform, Patience: o.Patience, Progress: o.Progress, Log: debugOnly(o.Log)}
	options.Trust = image.TrustAttached
	img, leave, err := s.lease(ctx, q, options)
	if err != nil {
		return "", nil, err
	}
	s.tell(img.Fallback)
	err = s.copyLayers(ctx, img, room)
	_ = img.Close()
	if err != nil {
		leave()
		return "", nil, err
	}
	if q.Job == "" {
		leave()
		return img.Resolved.Digest, nil, nil
	}
	return img.Resolved.Digest, leave, nil
}

func (s *start) copyLayers(ctx context.Context, img *image.Image, room int64) error {
	cache := s.options.Store
	if s.isCached(img.Resolved, cache) {
		return nil
	}
	for i, l := range img.Resolved.Layers {
		room -= l.Size
		if room < 0 { // Copying this layer would evict the layers already copied.
			return store.ErrNoSpace
		}
		if cache.Present(l.Ref()) == l.Size {
			continue
		}
		if err := img.CopyLayer(ctx, io.Discard, i); err != nil {
			return err
		}
	}
	return nil
}
