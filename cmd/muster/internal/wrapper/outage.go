package wrapper

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// lookUpOrJoin looks the image up in the registry. If this node cannot connect, it first tries to execute the real program on the image
// of the agent or the job's other nodes. Its error satisfies outage.IsNoRoute only if those have no route either.
func (c *call) lookUpOrJoin(ctx context.Context, cache apptainer.Cache) (source, error) {
	hasPeers := c.opener.UsesAgent() || launch.IsParallel()
	joinsPeers := hasPeers && c.checkMountable() == nil
	asksSeeds := c.opener.HasSeeds() && isDocker(c.ImageArg()) && cache != ""
	if !joinsPeers && !asksSeeds {
		return c.lookUpPatiently(ctx, cache)
	}
	s, hasConnected, err := c.lookUpBriefly(ctx, cache)
	if !origin.Unavailable(err) {
		return s, err
	}
	if hasConnected {
		return c.lookUpPatiently(ctx, cache)
	}
	var peerErr error
	if joinsPeers {
		peerErr = c.startFromPeers(ctx, s, cache)
	} else {
		s, peerErr = c.lookUpThroughAgent(ctx, cache)
	}
	if peerErr == nil || sitepolicy.IsRefusal(peerErr) {
		return s, peerErr
	}
	peersHaveRoute := open.HasRoute(peerErr)
	if outage.IsNoRoute(err) && outage.IsNoRoute(peerErr) && !peersHaveRoute { // they have waited out the timeout
		return s, err
	}
	if c.opener.HasSeeds() {
		if answer := showSeedsError(peerErr); answer != nil {
			return s, answer
		}
	}
	s, err = c.lookUpPatiently(ctx, cache)
	if outage.IsNoRoute(err) && peersHaveRoute {
		return s, origin.ErrUnreachable
	}
	return s, err
}

// lookUpPatiently is lookUp with the registry's full timeout; see outage.Contact.Ask.
func (c *call) lookUpPatiently(ctx context.Context, cache apptainer.Cache) (s source, err error) {
	contact, done := c.contact()
	defer done()
	contact.HasFallback = func() bool { return c.isCached(c.lastEntry(cache)) }
	err = contact.Ask(ctx, func(ctx context.Context) (err error) {
		s, err = c.lookUp(ctx, cache)
		return err
	})
	return s, err
}

// lookUpBriefly is lookUp with a short timeout.
func (c *call) lookUpBriefly(ctx context.Context, cache apptainer.Cache) (s source, hasConnected bool, err error) {
	contact, done := c.contact()
	defer done()
	hasConnected, err = contact.Try(ctx, func(ctx context.Context) (err error) {
		s, err = c.lookUp(ctx, cache)
		return err
	})
	return s, hasConnected, err
}

// contact returns this node's record for the image's registry. done closes its cache.
func (c *call) contact() (_ outage.Contact, done func()) {
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return outage.Contact{}, func() {}
	}
	ref, _ := origin.ParseReference(c.ImageArg()) // the lookup reports an error
	return outage.ContactOf(st, ref), func() { _ = st.Close() }
}

// lastEntry returns the entry of the image's newest known version. It has no names if there is none.
func (c *call) lastEntry(cache apptainer.Cache) apptainer.Entry {
	uri := c.ImageArg()
	last := cache.Last(uri)
	if ref, _ := origin.ParseReference(uri); ref.Digest != "" && len(last.Names) == 0 && isDocker(uri) && cache != "" {
		return c.site.Converted(cache, ref.Digest) // it may have been fetched by its tag
	}
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return last
	}
	defer st.Close()
	if c.opener.IsOutdated(st, cache, uri) {
		return apptainer.Entry{}
	}
	return last
}

// awaitDownload waits while another process, perhaps on a login node, is filling an entry.
func (c *call) awaitDownload(ctx context.Context, e apptainer.Entry) {
	if len(e.Names) == 0 || c.isCached(e) {
		return
	}
	lock, err := e.TryLock(ctx)
	if errors.Is(err, apptainer.ErrLocked) {
		c.announce("waiting for another task to download")
		began := time.Now()
		lock, err = e.LockUnless(ctx, func() bool { return c.isCached(e) })
		c.waited.OtherTask += time.Since(began)
	}
	if err == nil {
		lock.Release()
	}
}

// warnOfCachedVersion tells the user which version is used without the registry's confirmation.
func warnOfCachedVersion(uri string, e apptainer.Entry) {
	record, _ := e.Record() // the real program leaves none
	warnOnce(cachedVersionWarning(uri, cmp.Or(string(record.Digest), filepath.Base(e.Path()))))
}

func cachedVersionWarning(uri, version string) string {
	return "the registry is unavailable; using the cached version of " + uri + " (" + version + ")"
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

// isCached reports whether the image can start without its registry. last is the entry that its name has last led to.
func (c *call) isCached(last apptainer.Entry) bool { return c.isInEntry(last) || c.isInStore() }

// isInEntry reports whether Apptainer's cache has an entry's SIF, or all its layers.
func (c *call) isInEntry(e apptainer.Entry) bool {
	if e.Find() != "" {
		return true
	}
	_, hasLayers := c.withAllLayers(e)
	return hasLayers
}

// withAllLayers returns the source of an entry, and whether Apptainer's cache has all its layers.
func (c *call) withAllLayers(e apptainer.Entry) (source, bool) {
	s, img, err := c.recordedSource(e)
	return s, err == nil && s.withCache(c.opener).IsInApptainersCache(img)
}
