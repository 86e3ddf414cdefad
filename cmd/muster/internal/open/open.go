// Package open is how every command gets an image. There are two ways, between which route.go chooses:
//
//   - Direct: this process reads the registry or the file.
//   - Staged: a swarm does, which is the node's agent or else the job's own tasks (staged.go).
package open

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/ztoc"
)

// An Opener opens images with a user's settings and credentials.
type Opener struct {
	Config   *config.Config
	Version  string
	ExitCode func(error) int
	// Apptainer is the cache used by the wrapped apptainer or singularity program. Open reads layers from it and stores indexes in it. If
	// the field is empty, Open reads the caches that apptainer.FindCaches returns, and stores indexes in the home directory.
	Apptainer apptainer.Cache
	// Discard says that the user has disabled Apptainer's cache. Open then reads no Apptainer cache, and writes nothing to the
	// user's index directories.
	Discard bool
	// NodeCache, if not nil, is a second cache to read layers from. A command that works in a temporary cache sets this field to the node's
	// regular cache.
	NodeCache *store.Store
	// Follower, if not nil, follows another job that is downloading the same image into Apptainer's cache. Setting it also stops this
	// process from enlarging its range requests to read ahead, because the other job fetches that data too.
	Follower Follower
	// StagedOnly makes Open fail where it would open the image directly, unless the step's earlier containers have cached its data.
	StagedOnly bool
	// Confirmed makes Open fail unless the registry confirms a tag, even on a node without a route to it.
	Confirmed bool
	// Wanted is the digest to which the caller has just resolved the tag, if any.
	Wanted ztoc.Digest
	// Pulls says that the job, if there is one, waits until the image is closed, because it is being written to a file.
	Pulls bool
	// Waited is what such a job has already lost.
	Waited launch.Waited
	// Notify receives the sentences about fallbacks. If it is nil, they are logged as warnings.
	Notify func(sentence string)

	isLaunch bool        // a program is to run from the image
	solo     *soloRecord // of the start in progress; nil outside a job

	// These observe the repositories that PreferCached returns, and may be nil.
	fromCaches *atomic.Int64     // bytes that the user's other caches have served
	onDownload func(bytes int64) // the registry has begun to send so many
}

// Open opens an image as people name it. With a launch, it first tries to have it staged; if that fails, or l is nil, this
// process pulls for itself. Of o, the fields that concern presentation apply. Open also applies the limit on cores.
func (p Opener) Open(ctx context.Context, l *launch.Launch, name string, o image.Options) (*lifecycle.Image, error) {
	ref, err := parse(name)
	if err != nil {
		return nil, err
	}
	if p.Waited.Since.IsZero() {
		p.Waited.Since = time.Now()
	}
	if l != nil && l.Since.IsZero() {
		l = new(*l)
		l.Since = p.Waited.Since
	}
	if n := p.Config.Cores; n > 0 {
		runtime.GOMAXPROCS(n)
	}
	o, err = p.WithSettings(o)
	if err != nil {
		return nil, err
	}
	o.Trust = o.Trust.For(ref)
	if o.ForIndex { // a push corrects a wrong attached index instead of repeating it
		o.Trust = max(o.Trust, image.TrustCovered)
	}
	o.Store, err = p.Config.OpenStore()
	if err != nil {
		return nil, err
	}
	if p.Config.Policy.Command != "" && !o.ForIndex { // an image may be indexed before it is signed
		o.OnResolved = p.approver(ctx, l)
	}
	p.isLaunch, p.fromCaches = l != nil, new(atomic.Int64)
	if l != nil && len(l.Nodes) > 0 {
		o.Log = slog.New(oneOutageWarning{o.Log.Handler(), l.Job, fmt.Sprintln("outage", l.Step, ref)})
	}
	if l != nil && l.Job != "" {
		p.solo = newSoloRecord(*l, ref.String())
		p.solo.observe(&o, p.fromCaches)
		if len(l.Nodes) > 0 && !p.shares(o) {
			p.solo.joinStage(*l, claimStage(o.Store, *l, ref.String(), "unshared"))
		}
	}
	img, leave, err := p.open(ctx, l, name, ref, o)
	if err == nil && l != nil && ref.Digest == "" && !ref.IsLocal() {
		again := *l
		again.Waited = launch.Waited{} // the first start has recorded that
		img, leave, err = p.followStep(ctx, &again, name, img, leave, o)
	}
	if p.solo != nil {
		if err != nil {
			p.solo.record.State.Over = errors.Is(ctx.Err(), context.Canceled)
		}
		p.record(p.solo, *l, img, leave == nil, err)
		p.solo.endCheckpoint(err, p.StagedOnly && !sitepolicy.IsRefusal(err))
	}
	if err != nil {
		_ = o.Store.Close()
		return nil, err
	}
	if p.Apptainer == "" { // the wrapper removes its images from this cache
		p.tagOf(o.Store, ref, o.Platform).KeepWith(img.Resolved.Digest)
	}
	return p.own(img, l, o, leave), nil
}

func (p Opener) shares(o image.Options) bool {
	return p.Config.Run.Share && !o.RequireLazy
}

// open opens an image through the agent or together with other nodes. If sharing is disabled or fails, this process opens the image
// directly, and the returned leave function is nil. StagedOnly disables this fallback.
func (p Opener) open(ctx context.Context, l *launch.Launch, name string, ref origin.Reference, o image.Options) (img *image.Image, leave func(), err error) {
	tag := p.tagOf(o.Store, ref, o.Platform)
	known := tag.Version()
	defer p.spreadVersion(name, ref, o, known)
	if ref.Digest != "" || p.pullPolicy().PrefersCache() {
		known = p.newest(name, ref, o)
	}
	o.LastDigest = cmp.Or(p.Wanted, known.Digest)
	if l == nil {
		return p.openWhole(ctx, name, ref, o)
	}
	s := &start{Opener: p, launch: *l, name: name, ref: ref, options: o, known: known}
	s.gather()
	p.solo.endSetup()
	if p.solo != nil {
		p.solo.record.Launch = s.launchKey
	}
	began := time.Now()
	img, leave, err = s.open(ctx)
	if err != nil {
		if p.StagedOnly && ref.IsLocal() && ctx.Err() == nil && !sitepolicy.IsRefusal(err) { // the caller goes on with the file itself
			sentence := s.fallback(nil)
			s.tell(sentence)
			err = fallbackError{err, sentence}
		}
		return nil, nil, err
	}
	// The resolving node's own warning goes to a log that the user does not see.
	if img.Offline && leave != nil {
		o.Log.Warn(outage.Warning, "image", ref, "digest", img.Resolved.Digest)
	}
	if leave != nil && !img.Offline {
		p.learn(tag, img.Resolved.Digest, began)
	}
	img.Fallback = s.fallback(img)
	s.tell(img.Fallback)
	return img, leave, nil
}

// own wraps img in a lifecycle.Image, and publishes the image's indexes if this process is responsible for doing so. In a launch, node 0
// publishes them, as does any node that pulled the image by itself. Outside a launch, the indexes are published only when the image is
// being converted (o.Export).
func (p Opener) own(img *image.Image, l *launch.Launch, o image.Options, leave func()) *lifecycle.Image {
	owned := &lifecycle.Image{
		Image: img, Cache: o.Store, Leave: leave,
		IsStoredElsewhere: func() bool { return p.IsInApptainersCache(img.Resolved) },
	}
	if p.solo != nil && p.solo.image != nil {
		owned.FinishRecord = p.solo.Finish
	}
	pulledAlone := leave == nil && img.Pulled()
	if l == nil && o.Export || l != nil && (l.IsFirstNode() || pulledAlone) {
		owned.Publish(p.destinations(img.Resolved, o.IndexLocation))
	}
	return owned
}

func (p Opener) direct(ctx context.Context, name string, ref origin.Reference, o image.Options) (*image.Image, error) {
	repo, err := p.repository(ref)
	if err != nil {
		return nil, err
	}
	o.Repo, o.Alone, o.PatientPrefetch = repo, p.Follower == nil, p.Follower != nil
	if p.isLaunch && !ref.IsLocal() {
		release := lifecycle.UnlinkBeforeDownload(&o)
		defer release()
	}
	img, err := image.Open(ctx, o)
	if err == nil {
		return img, nil
	}
	if !strings.Contains(err.Error(), name) {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return nil, SuggestDirectory(name, err)
}

// SuggestDirectory adds a hint to the error of a registry lookup if a local directory has the same name as the image.
func SuggestDirectory(name string, err error) error {
	ref, _ := parse(name) // cannot fail, because the caller has already parsed the name
	if info, statErr := os.Stat(name); statErr != nil || !info.IsDir() || ref.IsLocal() {
		return err
	}
	return withRemedy(err, "if you meant the directory, write ./"+name)
}

// withRemedy puts a remedy before an error's own.
func withRemedy(err error, remedy string) error {
	// For an origin.Error, the user sees only the advice in the error itself, so put the hint in the error's Next field.
	if cause, ok := errors.AsType[*origin.Error](err); ok {
		hinted := *cause
		_, usual := cause.Summary()
		hinted.Next = strings.TrimSuffix(remedy+"; otherwise "+usual, "; otherwise ")
		return &hinted
	}
	return fmt.Errorf("%w; %s", err, remedy)
}

func parse(name string) (origin.Reference, error) {
	return origin.ParseReference(origin.PreferFile(name, ""))
}

// Repository opens the repository of an image as people name it.
func (p Opener) Repository(name string) (origin.Repository, error) {
	ref, err := parse(name)
	if err != nil {
		return nil, err
	}
	return p.source(ref)
}

// repository is like the source method, but the result reads from the user's caches where possible.
func (p Opener) repository(ref origin.Reference) (origin.Repository, error) {
	repo, err := p.source(ref)
	if err != nil {
		return nil, err
	}
	return p.PreferCached(repo), nil
}

// source opens the file or the registry of an image.
func (p Opener) source(ref origin.Reference) (origin.Repository, error) {
	if ref.File != "" {
		return origin.OpenFile(ref, origin.FileOptions{}), nil
	}
	c, err := origin.New(registries.ForUser(p.Config, p.Version))
	if err != nil {
		return nil, err
	}
	return c.Repository(ref)
}
