package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
)

// Reads says how long a job's programs waited for data after the image was mounted. The makespan does not include that.
type Reads struct {
	Seconds     float64 `json:"seconds"` // This is the longest wait of any node. Host names that node.
	Host        string  `json:"host"`
	NodeSeconds float64 `json:"nodeSeconds"`
	// Source names what the programs mostly waited for: "registry", "web server", "file system", "other nodes", "agent's cache",
	// "seeds outside the job", "download of another job or step", "agent of node NAME", "tasks of node NAME",
	// "disk of node NAME", "network link of node NAME" or "nodes' network links". It is "image's data" if that was
	// not measured. The first three end in " (through an earlier download)" if another job or step made the requests.
	Source string `json:"source"`
}

const (
	sourceRegistry   = "registry"
	sourceWebServer  = "web server"
	sourceFileSystem = "file system"
	sourcePeers      = "other nodes"
	sourceAgent      = "agent's cache"
	sourceSeeds      = "seeds outside the job"
	sourceOtherJob   = "download of another job or step"
	sourceLink       = "network link of node "
	sourceLinks      = "nodes' network links"
	sourceDisk       = "disk of node "
	sourceUnknown    = "image's data"

	throughEarlier = " (through an earlier download)"
)

// sumReads sets r.Reads, without its source, if any read has waited.
func (r *Report) sumReads(nodeSeconds float64) {
	last := slices.MaxFunc(r.Hosts, func(a, b Host) int { return cmp.Compare(a.ReadWait, b.ReadWait) })
	if last.ReadWait > 0 {
		r.Reads = &Reads{Seconds: last.ReadWait, Host: last.Host, NodeSeconds: nodeSeconds}
	}
}

// hostsDuringReads returns the report's hosts with the work that they did after they were ready.
func (e explainer) hostsDuringReads() []Host {
	hosts := slices.Clone(e.r.Hosts)
	for i, v := range e.run {
		hosts[i].Work = v.Waits.Work
	}
	return hosts
}

// readSource returns what the reads have measurably waited for.
func (e explainer) readSource() string {
	r, hosts := e.r, e.hostsDuringReads()
	behindLink, allLinks := slowLink(hosts, r.Reads.Seconds), areLinksSlow(hosts, r.Reads.Seconds)
	paused, wasPaused := pausedAgent(hosts, phaseRead, r.Reads.Seconds)
	fetcher, isFetcherSlow := slowSoleFetcher(hosts, r.Reads.Seconds)
	for i, v := range e.run {
		if v.Waits.Reads == 0 { // its download shows a link's usual rate, but not what delayed the reads
			hosts[i].Work = control.Work{}
		}
	}
	slowDisk := e.slowDiskInReads()
	isOriginFast := e.mostFetchersFinishedEarly()
	longest := hosts[slices.IndexFunc(hosts, func(h Host) bool { return h.Host == r.Reads.Host })]
	mayBeOwnLink := receivesSlowly(longest, workOf(longest).origins, r.Reads.Seconds)
	awaitedOrigin := slices.ContainsFunc(e.run, func(v *visit) bool {
		return v.State.Host == longest.Host && v.originWaitOfReads() >= enough*r.Reads.Seconds
	})
	waitedAlone := e.waitedAloneInReads()
	// Reads may have waited for a node that was still starting, so the origin must explain all of that time, and not only half.
	toExplain := r.Reads.Seconds + e.readsDuringStarts()
	// A wait for another job's download says something about the origin only if that download has brought most of the data.
	fetchedLittle := float64(r.Bytes.Origin) < enough*float64(longest.Bytes.Origin+longest.Bytes.Peer+longest.Bytes.Store)
	hasFollowed := e.most(func(v *visit) float64 { return v.Waits.Following.Seconds() }) >= noticeable*r.Reads.Seconds
	followed := !isOriginFast && fetchedLittle && hasFollowed &&
		e.waitedForOrigin(toExplain, e.hostsDuringReads(), func(v *visit) float64 { return (v.Waits.Origin + v.Waits.Following).Seconds() })
	mayBeLinks := r.slowSender != "" || allLinks || isFetcherSlow || mayBeOwnLink
	switch {
	case wasPaused:
		return e.by.downloader() + " of node " + paused.Host
	case slowDisk != "" && !mayBeLinks && !isOriginFast && e.waitedForOrigin(toExplain, e.hostsDuringReads(), originWaitBeside(slowDisk)):
		return originOf(r.Image)
	case slowDisk != "":
		return sourceDisk + slowDisk
	case e.originWasDownForReads():
		return originOf(r.Image)
	case r.slowSender != "":
		return sourceLink + r.slowSender
	case areLinksSlow(hosts, r.Reads.Seconds), allLinks && mayBeOwnLink:
		return sourceLinks
	case isFetcherSlow:
		return sourceLink + fetcher.Host
	case behindLink == r.Reads.Host && waitedAlone: // the registry may have limited the download, but not the other nodes' reads
		return sourceLink + behindLink
	case mayBeOwnLink && behindLink == "":
		return sourceUnknown
	case !isOriginFast && e.waitedForOrigin(toExplain, e.hostsDuringReads(), (*visit).originWaitOfReads):
		return originOf(r.Image)
	case followed && len(e.run) == 1: // only other nodes could show that its link is fast
		return sourceOtherJob
	case followed:
		return originOf(r.Image) + throughEarlier
	case behindLink != "":
		return sourceLink + behindLink
	case isOriginFast && e.most((*visit).originWaitOfReads) >= enough*r.Reads.Seconds: // that node's link, or its path to the origin
		return sourceUnknown
	case r.SeedBytes > 0: // their own waits are unknown
		return sourceSeeds
	case awaitedOrigin && hasNoPeerData(longest.Bytes): // the other nodes have left
		return originOf(r.Image)
	case awaitedOrigin:
		return sourceUnknown
	case longest.Bytes.Peer > 0 && !hasNoPeerData(longest.Bytes) && mayHaveAwaitedPeers(longest):
		return sourcePeers
	case r.Bytes.Store >= r.Size && r.Size > 0 && !slices.ContainsFunc(e.witnesses(), (*visit).readDuringDownload):
		return sourceAgent
	}
	return sourceUnknown
}

// diskMayPassForNetwork reports whether links or peers are named for reads that a node's writes would explain too. A node that cannot
// write receives and forwards slowly.
func (e explainer) diskMayPassForNetwork() bool {
	reads := e.r.Reads
	node, namesOneLink := strings.CutPrefix(reads.Source, sourceLink)
	namesAllNodes := reads.Source == sourceLinks || reads.Source == sourcePeers
	return slices.ContainsFunc(e.run, func(v *visit) bool {
		isAtAnEnd := v.State.Host == node || v.State.Host == reads.Host
		isOnThatLink := namesOneLink && isAtAnEnd
		isInvolved := namesAllNodes || isOnThatLink
		return isInvolved && v.Waits.Work.Write.Seconds() >= enough*reads.Seconds
	})
}

// slowDiskInReads returns the node whose writes have taken most of the reads' time, or "".
func (e explainer) slowDiskInReads() string {
	writer := slices.MaxFunc(e.run, func(a, b *visit) int { return cmp.Compare(a.Waits.Work.Write, b.Waits.Work.Write) })
	if writer.Waits.Work.Write.Seconds() < max(slowStart, e.r.Reads.Seconds*3/4) { // other jobs' writes count too
		return ""
	}
	return writer.State.Host
}

// originWaitBeside returns a function like originWaitOfReads that leaves out writes, during which requests to the origin stay open.
// Without agents, a command on the node with the slow disk may have waited for another command's writes, which it has not measured.
func originWaitBeside(slowDisk string) func(*visit) float64 {
	return func(v *visit) float64 {
		if v.Agentless && v.State.Host == slowDisk {
			return 0
		}
		return min(v.originWaitOfReads(), v.reads()) - v.Waits.Work.Write.Seconds()
	}
}

// mayHaveAwaitedPeers reports whether a node's peers have measurably delayed its reads. Releases up to 0.3.0 did not measure that.
func mayHaveAwaitedPeers(h Host) bool {
	return h.Work == control.Work{} || h.Work.Peer.Seconds()+workOf(h).late >= noticeable*h.ReadWait
}

// readsDuringStarts returns for how many seconds of the longest wait in reads another node was still waiting for its start.
func (e explainer) readsDuringStarts() float64 {
	var reads, starts []span
	for _, v := range e.run {
		if v.State.Host == e.r.Reads.Host {
			reads = v.timedReads
		} else {
			starts = append(starts, v.own...)
		}
	}
	during, _ := interval.Split(reads, interval.Union(starts))
	return length(during)
}

// waitedAloneInReads reports whether the reads of all other nodes, or of most, have hardly waited, compared with the longest wait.
func (e explainer) waitedAloneInReads() bool {
	waited := slices.DeleteFunc(slices.Clone(e.r.Hosts), func(h Host) bool { return h.ReadWait < noticeable*e.r.Reads.Seconds })
	return len(waited) == 1 || 2*len(waited) < len(e.r.Hosts)
}

// linksThatProlongedReads returns the nodes behind slow links whose reads have waited noticeably longer than the median node's. The
// others may have lost their time in the background.
func (e explainer) linksThatProlongedReads() []string {
	waitOf := map[string]float64{}
	for _, h := range e.r.Hosts {
		waitOf[h.Host] = h.ReadWait
	}
	longer := medianWait(waitOf) + noticeable*e.r.Reads.Seconds
	nodes := linksBesideOrigin(e.hostsDuringReads(), e.r.Reads.Seconds, func(h Host) float64 { return h.ReadWait })
	return slices.DeleteFunc(nodes, func(node string) bool { return waitOf[node] < longer })
}

// hasNoPeerData reports whether nearly all that was received came from the origin. Peers may still have sent an index.
func hasNoPeerData(b Sources) bool { return b.Peer < b.Origin/10 }

// mostFetchersFinishedEarly reports whether half of the nodes with a full share of the download got it while reads had hardly waited.
func (e explainer) mostFetchersFinishedEarly() bool {
	largest := slices.MaxFunc(e.run, func(a, b *visit) int { return cmp.Compare(a.State.Bytes.Origin, b.State.Bytes.Origin) }).State.Bytes.Origin
	var fetchers, early int
	for _, v := range e.run {
		if 2*v.State.Bytes.Origin <= largest {
			continue
		}
		fetchers++
		if v.originWaitOfReads()+v.Waits.Following.Seconds() < noticeable*e.r.Reads.Seconds {
			early++
		}
	}
	return fetchers > 1 && 2*early >= fetchers
}

// originWaitOfReads returns for how many seconds the node waited for the origin once its programs ran. They may have started before the
// image was as ready as the job had asked.
func (v *visit) originWaitOfReads() float64 {
	wait := v.Waits.Origin.Seconds()
	if v.Asked != control.Mounted {
		fetching, betweenWaits := measured(v.Record).Fetching.Seconds(), time.Duration(v.end-v.start).Seconds()-length(v.own)
		afterWaits := fetching - time.Duration(v.end-instant(v.Began)).Seconds()
		wait += max(0, afterWaits, min(betweenWaits, fetching-length(v.own)))
	}
	return wait
}

// originWasDownForReads reports whether most nodes that use the origin got nothing from it for much of the reads' time. For only some,
// their links may have been down.
func (e explainer) originWasDownForReads() bool {
	var fetchers, starved int
	for _, v := range e.run {
		afterStart := measured(v.Record).Downtime.Seconds() - length(v.own)
		if afterStart >= enough*e.r.Reads.Seconds {
			starved++
		}
		if afterStart > 0 || v.State.Bytes.Origin > 0 {
			fetchers++
		}
	}
	return 2*starved > fetchers
}

// originRate returns the registry's rate if that has delayed the reads, and otherwise 0.
func (e explainer) originRate() float64 {
	if e.r.Reads.Source != sourceRegistry || e.r.Reads.Seconds < slowStart/2 {
		return 0
	}
	return rate(e.r.Bytes.Origin, e.most(func(v *visit) float64 { return (measured(v.Record).Fetching + v.Waits.Origin).Seconds() }))
}

// readDuringDownload reports whether the image was still arriving. Bytes that another job fetches meanwhile count as cached.
func (v *visit) readDuringDownload() bool {
	complete, _ := v.State.At(control.PointReady + string(control.Complete))
	return v.received() > 0 || (complete-v.State.Took).Seconds() > max(slowLeast, enough*v.reads())
}

// reads returns the cause and a remedy if reads waited a long time for data.
func (e explainer) reads() []Delay {
	r, by := e.r, e.by
	if r.Reads == nil || r.Reads.Seconds < slowStart {
		return nil
	}
	d := Delay{
		Phase: phaseRead, Seconds: r.Reads.Seconds, Kind: CauseOrigin,
		Cause: "the job read files that still had to come from the " + r.Reads.Source,
	}
	if node, isLink := strings.CutPrefix(r.Reads.Source, sourceLink); isLink {
		link := e.slowLinkDelay(withLikeLinks(node, e.hostsDuringReads(), d.Seconds)...)
		if node == r.slowSender {
			link.Cause, link.Remedy = slowSenderCause(node), by.aboutNode(CauseLink, node)
		}
		d.Kind, d.Cause, d.Remedy = CauseLink, "the job read files that had not arrived, and "+link.Cause, link.Remedy
		return []Delay{d}
	}
	if node, isDisk := strings.CutPrefix(r.Reads.Source, sourceDisk); isDisk {
		d.Kind, d.Cause, d.Remedy = CauseDisk, "the job read files that had not arrived, and "+slowDiskCause(node), remedies[CauseDisk]
		if slices.ContainsFunc(e.run, func(v *visit) bool { return v.State.Host == node && v.Waits.Work.Busy >= busyHost }) {
			d.Cause += ", unless the writes waited for its busy CPUs"
		}
		return []Delay{d}
	}
	if paused, found := pausedAgent(e.hostsDuringReads(), phaseRead, d.Seconds); found {
		pause := e.pausedDelay(paused)
		d.Kind, d.Cause, d.Remedy = pause.Kind, "the job read files that had not arrived, and "+pause.Cause, pause.Remedy
		return []Delay{d}
	}
	switch r.Reads.Source {
	case sourceUnknown:
		d.Kind, d.Cause, d.Remedy = CauseUnknown, "unexplained, in reads on node "+r.Reads.Host, by.inspect()
	case sourceLinks:
		links := slowLinks(r)
		d.Kind, d.Cause, d.Remedy = links.Kind, "the job read files that had not arrived, and "+links.Cause, links.Remedy
	case sourceOtherJob:
		d.Kind, d.Cause = CauseParent, d.Cause+"; either the "+originOf(r.Image)+" or a node's link was slow"
		d.Remedy = "ask the administrator to check both"
	case sourceSeeds:
		d.Kind, d.Remedy = CauseParent, "ask the administrator to check the seeds and their link to the "+originOf(r.Image)
	case sourceAgent:
		d.Kind = causeAgent
		d.Remedy = fmt.Sprintf("ask the administrator to check the agent of node %s and the disk of its cache (store.dir)", r.Reads.Host)
		return []Delay{d}
	case sourcePeers:
		d.Kind = CauseParent
		d.Remedy = "ask the administrator to check the network links and the load of the job's nodes, and of others that had the image"
	default:
		d.Remedy = slowSourceRemedy(originOf(r.Image))
		if nodes := e.linksThatProlongedReads(); len(nodes) > 0 {
			link := e.slowLinkDelay(nodes...)
			d.Cause, d.Remedy = d.Cause+e.outage()+", and "+link.Cause, link.Remedy+"; "+d.Remedy
		} else {
			d.Cause += e.aboutOrigin(e.hostsDuringReads())
		}
		if node := e.slowDiskInReads(); node != "" {
			d = withSlowDisk(d, node)
		}
	}
	d.Remedy += ", or " + by.prestage(r.Image)
	if option := by.readyOption(control.Complete); option != "" && r.Asked != control.Complete {
		d.Remedy += fmt.Sprintf("; with '%s', tasks start only after the download", option)
	}
	return []Delay{d}
}
