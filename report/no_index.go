package report

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// indexers returns the visits that may have built the run's layer indexes. Without agents, one task builds them, and the
// others that use its cache only find them there after waiting for it.
func (e explainer) indexers() []*visit {
	return slices.DeleteFunc(e.witnesses(), func(v *visit) bool {
		endedTogether := time.Duration(v.readyAt-e.longest.readyAt).Abs() < time.Second
		mayHaveWaitedForIt := e.longest.received() == 0 && endedTogether
		mayShareCache := v.State.Host == e.longest.State.Host || mayHaveWaitedForIt
		sharesCache := v.Agentless && e.longest.Agentless && mayShareCache
		return v.ID != e.longest.ID && !sharesCache
	})
}

// unindexed returns the name of the image if the run had no layer index for it.
func (e explainer) unindexed() string {
	for _, v := range e.indexers() {
		if image := measured(v.Record).Unindexed; image != "" && !isFile(image) {
			return image
		}
	}
	return ""
}

// failedLookup begins the HostState.Fallback of a start that could not find out whether its image has an index.
const failedLookup = "the lookup of an index"

// PushIndex tells how to give an image an index in its registry. A digest does not cover an index that is merely attached.
func PushIndex(image string) string {
	if strings.Contains(image, "@") {
		return fmt.Sprintf("run 'muster index push --soci-v2-tag TAG %s' once and name the digest that it prints", shellWord(image))
	}
	return fmt.Sprintf("run 'muster index push %s' once", shellWord(image))
}

func (e explainer) withoutIndex(image string, seconds float64) Delay {
	const effect = ", so its layers had to be downloaded before it could be mounted"
	d := Delay{
		Kind: causeNoIndex, Cause: "the image has no usable layer index" + effect,
		Remedy: fmt.Sprintf("%s, so that jobs start before the download ends; without push access, "+
			"later jobs get the index if index.location is set; otherwise %s", PushIndex(image), e.by.prestage(image)),
	}
	limit, found := e.bottleneck(seconds)
	isTooLong := !found && e.outlastsItsWork(seconds)
	switch {
	case !isTooLong && slices.ContainsFunc(e.indexers(), func(v *visit) bool { return measured(v.Record).NoSeekPoints }):
		d.Cause = "the image's compression has no seek points for a layer index" + effect
		d.Remedy = "with skopeo 1.22 or later, run '" + copyAsChunked(image) + "' and use that copy, or " + e.by.prestage(image)
	case slices.ContainsFunc(e.indexers(), func(v *visit) bool { return strings.Contains(v.State.Fallback, failedLookup) }):
		d.Cause = "the lookup of the image's layer index failed" + effect
		d.Remedy = "see the note on that lookup, or " + e.by.prestage(image)
	case isTooLong:
		return e.unexplained("while node %s waited for layers without an index, for much longer than their download took")
	}
	if e.fetchedNothing() {
		return e.indexingCached(d, seconds)
	}
	if found {
		d.Cause += ", and " + limit.Cause
		if limit.Kind == CauseLink || limit.Kind == causeAgent || strings.HasPrefix(limit.Remedy, remedies[CauseDisk]) {
			d.Remedy = limit.Remedy + "; for the index, " + d.Remedy
		}
	} else if e.r.Bytes.Origin > 0 {
		d.Cause += fromOrigin(e.r) + e.outage()
	}
	return d
}

// fetchedNothing reports whether nothing shows that a run has waited for a download. An agent that reaches the registry may have waited
// for another job's.
func (e explainer) fetchedNothing() bool {
	mayHaveWaited := func(v *visit) bool {
		mayHaveFollowed := !v.Agentless && !v.State.Offline
		return mayHaveFollowed || v.received() > 0 || measured(v.Record).Fetching > 0
	}
	return !slices.ContainsFunc(e.indexers(), mayHaveWaited)
}

// indexingCached corrects the delay of a missing index for a run that has fetched nothing.
func (e explainer) indexingCached(d Delay, seconds float64) Delay {
	if !e.by.agentless || float64(e.longest.State.Total)/slowestIndexing < enough*seconds {
		return e.unexplained("while node %s looked for layer indexes, or waited for them to be built")
	}
	d.Cause = "the image's cached layers had to be indexed before it could be mounted"
	if e.longest.State.Offline { // the registry may have an index
		d.Remedy = "none is needed, because later starts find that index in the cache"
	}
	return d
}

// copyAsChunked returns the command that gives a registry's image seek points, under a new tag.
func copyAsChunked(image string) string {
	tagged, digest, _ := strings.Cut(image, "@")
	repository, tag := tagged, ""
	if i := strings.LastIndex(tagged, ":"); i > strings.LastIndex(tagged, "/") {
		repository, tag = tagged[:i], tagged[i+1:]+"-"
	}
	if digest != "" { // skopeo refuses a tag beside it
		image = repository + "@" + digest
	}
	return fmt.Sprintf("skopeo copy --all --format oci --dest-compress-format zstd:chunked --dest-force-compress-format docker://%s docker://%s",
		shellWord(image), shellWord(repository+":"+tag+"chunked"))
}

// slowestIndexing is the bytes per second that even a slow core indexes.
const slowestIndexing = 40e6

// outlastsItsWork reports whether fetching and indexing the image cannot explain some seconds. It is false if another job may have done
// that work.
func (e explainer) outlastsItsWork(seconds float64) bool {
	transfer := e.most(func(v *visit) float64 { return (measured(v.Record).Fetching + v.Work.Peer + v.Work.Write).Seconds() })
	isMeasured := transfer > 0 && 2*e.r.Bytes.Origin > e.r.Size && e.longest.Work.Busy < busyHost
	return isMeasured && transfer+float64(e.r.Size)/slowestIndexing < enough*seconds
}

func (e explainer) indexing(seconds float64) Delay {
	if image := e.unindexed(); image != "" {
		return e.withoutIndex(image, seconds)
	}
	d, found := e.bottleneck(seconds)
	if !found {
		return e.unexplained("while node %s fetched and loaded the layer indexes")
	}
	d.Cause = "the layer indexes or small layers had to be fetched, and " + d.Cause
	return d
}
