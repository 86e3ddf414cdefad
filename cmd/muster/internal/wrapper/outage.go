package wrapper

import (
	"cmp"
	"context"
	"errors"
	"net/http/httptrace"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// lookUpOrJoin executes the real program on the image of the agent or the job's other nodes, if this node has no route to
// the registry. A registry that accepts a connection is waited for, because their image may be outdated.
//
// It gives up early if the image is cached, and either the node has an agent or the registry behaves as in this node's last outage.
func (c *call) lookUpOrJoin(ctx context.Context, cache apptainer.Cache) (source, error) {
	hasPeers := c.opener.UsesAgent() || launch.IsParallel()
	asksPeers := hasPeers && c.checkMountable() == nil
	last := c.lastOutage()
	if asksPeers || c.opener.HasSeeds() || last != open.NoOutage {
		brief, cancel := origin.FailFast(ctx)
		defer cancel()
		var seen connections
		s, err := c.lookUp(seen.trace(brief), cache)
		if !origin.Unavailable(err) {
			c.updateOutage(last, open.NoOutage)
			return s, err
		}
		mayBeSlow := seen.connected.Load() && brief.Err() != nil && last != open.Silent
		var peerErr error
		switch {
		case seen.connected.Load():
		case asksPeers:
			peerErr = c.startFromPeers(ctx, s, cache)
		case c.opener.HasSeeds() && isDocker(s.URI) && cache != "":
			var found source
			found, peerErr = c.lookUpThroughAgent(ctx, cache)
			if peerErr == nil {
				return found, nil
			}
		}
		if sitepolicy.IsRefusal(peerErr) {
			return s, peerErr
		}
		isCached := c.isCached(cache.Last(s.URI))
		if peerErr != nil && c.opener.HasSeeds() && !isCached {
			if answer := showSeedsError(peerErr); answer != nil {
				return s, answer
			}
		}
		isBrief := last != open.NoOutage || c.opener.UsesAgent()
		if isBrief && !mayBeSlow && isCached {
			return s, err
		}
	}
	var seen connections
	began := time.Now()
	s, err := c.lookUp(seen.trace(ctx), cache)
	c.updateOutage(last, seen.outage(err))
	if origin.Unavailable(err) && asksPeers && c.isCached(cache.Last(s.URI)) {
		c.giveUpTogether(ctx, time.Since(began))
	}
	return s, err
}

// giveUpTogether waits out the timeout of a lookup that has been retried for a while. The random pauses between retries make a step's
// nodes give up seconds apart, and they would then not meet to share the cached image.
func (c *call) giveUpTogether(ctx context.Context, retried time.Duration) {
	rest := cmp.Or(c.opener.Config.Origin.ResolvePatience, origin.DefaultResolveWait) - retried
	wasNearlyOver := rest > 0 && rest <= retried // unlike after an error that is hardly retried
	if wasNearlyOver && launch.IsParallel() && c.opener.Config.Run.Share {
		endWatch := c.opener.WatchWait(c.ImageArg(), c.waited, control.PartResolve)
		_ = await.Sleep(ctx, rest)
		endWatch()
		c.waited.Lookup += rest
	}
}

// A finalAnswer ends a command without the real program, which would only report that this node has no route.
type finalAnswer struct{ error }

// rejection matches a registry's refusal in an error from another process, which passes on only the text.
var rejection = regexp.MustCompile(`.*\bHTTP 40[134]\b.*`)

// showSeedsError returns a finalAnswer if the registry has rejected a seed's request. It prints any other error, and returns nil.
func showSeedsError(err error) error {
	if line := rejection.FindString(err.Error()); line != "" {
		return finalAnswer{errors.New(line)}
	}
	warnOnce(err.Error())
	return nil
}

// lookUpThroughAgent is lookUp for a node that reaches the registry only through a seed.
func (c *call) lookUpThroughAgent(ctx context.Context, cache apptainer.Cache) (source, error) {
	s := c.newSource(c.ImageArg())
	s.Entry.Cache = cache
	img, err := s.withCache(c.opener).ResolveThroughAgent(ctx, s.URI)
	c.waited.EndSetup() // the agent has recorded that wait
	if err != nil {
		return s, err
	}
	s.Digest = cmp.Or(img.IndexDigest, img.Digest)
	if c.site.NamesByPlatform() {
		s.Digest = img.Digest
	}
	if agreed := c.stepVersion(s); agreed != s.Digest && !strings.Contains(s.URI, "@") {
		c.pin(img.Ref, agreed)
		return c.lookUpThroughAgent(ctx, cache)
	}
	s.Entry = c.site.Converted(cache, s.Digest)
	s.Entry.Remember(s.URI)
	if s.Entry.HasRecord() {
		return s, nil
	}
	return s, s.Entry.PutRecord(apptainer.Record{URI: s.URI, Digest: s.Digest, Image: img})
}

// warnOnce prints a sentence unless another task of the job step has done so. With a read-only home directory every task prints it,
// because the outage may not affect the first node.
func warnOnce(sentence string) { tellOnce(open.PrintTo(os.Stderr), sentence) }

func (c *call) tellFallback(image, sentence string) {
	var notify func(string)
	if !c.isSet("silent") {
		notify = open.PrintTo(os.Stderr)
	}
	tellFallback(notify, image, sentence)
}

// tellFallback adds a sentence about an image to the job's report, and passes it to notify unless the job has been told of another
// fallback for that image. notify may be nil.
func tellFallback(notify func(string), image, sentence string) {
	l := launch.Current()
	isNew := jobswarm.ClaimNotice(l, sentence)
	if isNew {
		open.RecordFallback(image, sentence)
	}
	if notify == nil {
		return
	}
	isFirst := open.ClaimFallback(l, image)
	if isFirst {
		notify(sentence)
	}
}

func tellOnce(tell func(string), sentence string) {
	l := launch.Current()
	isFirst := jobswarm.ClaimNotice(launch.Launch{Job: l.Job}, l.Step+" "+sentence)
	if isFirst {
		tell(sentence)
	}
}

// connections notes how far the requests of a lookup got.
type connections struct{ connected, answered atomic.Bool }

func (c *connections) trace(ctx context.Context) context.Context {
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		ConnectDone:          func(_, _ string, err error) { c.connected.CompareAndSwap(false, err == nil) },
		GotFirstResponseByte: func() { c.answered.Store(true) },
	})
}

func (c *connections) outage(err error) open.Outage {
	switch {
	case !origin.Unavailable(err):
		return open.NoOutage
	case c.connected.Load() && !c.answered.Load():
		return open.Silent
	}
	return open.Failing
}

func (c *call) lastOutage() open.Outage {
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return open.NoOutage
	}
	defer st.Close()
	ref, _ := origin.ParseReference(c.ImageArg()) // the lookup reports an error
	return open.LastOutage(st, ref)
}

func (c *call) updateOutage(last, now open.Outage) {
	if last == now {
		return
	}
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return
	}
	defer st.Close()
	ref, _ := origin.ParseReference(c.ImageArg())
	open.RecordOutage(st, ref, now)
}

// isCached reports whether the image can start without its registry. last is the entry that its name has last led to.
func (c *call) isCached(last apptainer.Entry) bool {
	_, hasLayers := c.withAllLayers(last)
	return hasLayers || last.Find() != "" || c.isInStore()
}

// withAllLayers returns the source of an entry, and whether Apptainer's cache has all its layers.
func (c *call) withAllLayers(e apptainer.Entry) (source, bool) {
	s, img, err := c.recordedSource(e)
	return s, err == nil && s.withCache(c.opener).IsInApptainersCache(img)
}
