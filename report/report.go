package report

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
)

// A Report is one stage of a job when it is looked back at.
type Report struct {
	Job    string        `json:"job"`
	Stage  string        `json:"stage"` // its ID
	Image  string        `json:"image"`
	Digest string        `json:"digest,omitempty"`
	Asked  control.Ready `json:"asked"` // the readiness that was waited for
	Began  time.Time     `json:"began"` // the first host, by the clock of the agent that was asked
	Size   int64         `json:"size"`  // of the layers, compressed
	Layers int           `json:"layers"`

	// Step is the first step that waited, if known. For a Slurm array or a Flux batch, PartOf is its ID and Member that of the task or job.
	// A heterogeneous Slurm job has only PartOf.
	Step   string `json:"step,omitempty"`
	PartOf string `json:"partOf,omitempty"`
	Member string `json:"member,omitempty"`

	Nodes  int      `json:"nodes"`  // hosts of the job
	Ready  int      `json:"ready"`  // of them, as ready as asked
	Failed int      `json:"failed"` // of them, failed
	Silent []Silent `json:"silent"` // of them, without a record

	// ClockBound is how far the hosts' times may be off against each other; ClockUnknown counts hosts for which that is not known.
	ClockBound   float64 `json:"clockBound"`
	ClockUnknown int     `json:"clockUnknown"`

	StartSkew float64 `json:"startSkew"` // from the first host's start to the last's
	Makespan  float64 `json:"makespan"`  // from the first host's start until the last one was ready
	Median    float64 `json:"median"`    // of the hosts' own times
	Slowest   float64 `json:"slowest"`
	Ratio     float64 `json:"slowestOverMedian"`

	// Waiting is what the image has cost the job, in node-seconds: NodeSeconds, Reads.NodeSeconds and EarlierRuns together.
	Waiting float64 `json:"waitingNodeSeconds"`
	// NodeSeconds is the waiting until the image was ready, including failed attempts. Idle is the part in which nodes waited for others.
	NodeSeconds float64 `json:"nodeSeconds"`
	Idle        float64 `json:"idleNodeSeconds"`
	// Overlap is further time that this stage waited, but that counts for other images or jobs that waited on the same nodes.
	Overlap float64 `json:"overlapNodeSeconds,omitempty"`
	// EarlierRuns is the waiting before the job was requeued or staged again.
	EarlierRuns float64 `json:"earlierRunsNodeSeconds,omitempty"`
	// Prologs are the node-seconds that the scheduler's prologs took; 0: none has told.
	Prologs float64 `json:"prologNodeSeconds,omitempty"`
	Money   *Money  `json:"money,omitempty"` // nil: no price was given

	Bytes  Sources `json:"bytes"`
	Hosts  []Host  `json:"hosts"`            // in the job's order
	Slow   []Slow  `json:"slow"`             // slowest first
	Delays []Delay `json:"delays,omitempty"` // why the start as a whole was slow, if it was

	// SeedBytes is the part of Bytes.Origin that seeds outside the job fetched. Its hosts got that from them, as from peers.
	SeedBytes int64 `json:"seedBytes,omitempty"`

	Reads *Reads `json:"reads,omitempty"` // nil if no node has recorded a wait
	Reuse *Reuse `json:"reuse,omitempty"` // nil: no host read files from an earlier version

	Instance string   `json:"instance,omitempty"` // the hosts' instance type, if the scheduler knows it and all have the same
	Notes    []string `json:"notes,omitempty"`    // what is missing or assumed

	isPull        bool // see control.PartPull
	isAgentless   bool
	slowSender    string  // during the reads
	originRate    float64 // B/s, if reads have waited for the registry
	wasDisrupted  bool    // see runmark.Disrupted
	isUnindexed   bool    // the mount has waited for the download
	isLazy        bool    // a node has waited for only a part of it
	waitedForData bool    // see visit.waitedLongForData
}

// IsPull reports whether the job converted the image to a file, and did not mount it.
func (r *Report) IsPull() bool { return r.isPull }

// IsAgentless reports whether the job's own processes fetched the image. They do not record a quick start on one node.
func (r *Report) IsAgentless() bool { return r.isAgentless }

// Reuse says what hosts took from layers of the image's earlier versions.
type Reuse struct {
	Hosts int   `json:"hosts"` // that did
	Bytes int64 `json:"bytes"` // of the image's layers that they did not need, together
	// Local counts those of them that had every file, and so no longer needed the registry. The last had them After the first
	// host's start.
	Local int     `json:"local"`
	After float64 `json:"after,omitempty"`
}

// Sources is control's, and what was passed on.
type Sources struct {
	control.Sources
	Sent int64 `json:"sent"`
}

// Money is what the hosts cost meanwhile, in dollars.
type Money struct {
	PerHour float64 `json:"perHour"` // and host; given
	Total   float64 `json:"total"`   // NodeSeconds
	Idle    float64 `json:"idle"`
	Reads   float64 `json:"reads,omitempty"` // This is the cost of Reads.NodeSeconds, which Total does not include.
	Waiting float64 `json:"waiting"`         // This is the cost of all waiting.
}

// Silent is a host that has told nothing, and why.
type Silent struct {
	Host string `json:"host"`
	Why  string `json:"why"`
}

// A Host is what one host did.
type Host struct {
	Host  string        `json:"host"`
	Error string        `json:"error,omitempty"`
	Start float64       `json:"start"` // after the first host's
	Took  float64       `json:"took"`  // from its start until it was as ready as asked, or failed
	Ready control.Ready `json:"ready"` // by now
	Mount string        `json:"mount,omitempty"`
	// Phases are when what the names say was reached, after the first host's start. What was not reached is not there.
	Phases  map[string]float64 `json:"phases"`
	Prolog  *Prolog            `json:"prolog,omitempty"` // nil: none has told
	Bytes   Sources            `json:"bytes"`
	Late    []control.LatePeer `json:"late,omitempty"` // hosts that it passed over
	Work    control.Work       `json:"work"`
	Bound   float64            `json:"clockBound"`        // negative: not known
	Earlier *Earlier           `json:"earlier,omitempty"` // nil: nothing to compare with
	Reused  int64              `json:"reused,omitempty"`  // see Reuse.Bytes
	// ReadWait is how long programs waited for data that the host did not have.
	ReadWait float64 `json:"readWait,omitempty"`
	// StartWait is how long the job was blocked on this host's own copy of the image, and Idle how long on other hosts' after that.
	StartWait float64 `json:"startWait"`
	Idle      float64 `json:"idle"`
	// Overlap is the part of StartWait and ReadWait that counts for other stages; see Report.Overlap.
	Overlap float64 `json:"overlap,omitempty"`
	// Prefetched is the bytes that had arrived before the job asked for the image.
	Prefetched int64 `json:"prefetched,omitempty"`

	rendezvous float64 // the part of Took in which the host waited for the others to ask for the image
	// readsFiles says that the origin is a file system, which may have a network of its own.
	readsFiles bool
	request    float64 // the part of StartWait before the request reached the agent
	laterSteps float64 // the part of StartWait after the image was ready
}

// A Prolog is when a host's prolog, as far as it is muster's, began and ended, after the first host's start: the first ones began before that.
type Prolog struct {
	Began float64 `json:"began"`
	Ended float64 `json:"ended"`
}

// end is when the host was as ready as asked.
func (h Host) end() float64 { return h.Start + h.Took }

// Phases are the names that [Host.Phases] may have, in the order in which they are usually reached.
var Phases = []string{"resolved", "first byte", "indexed", "mounted", "warm", "complete", "first exec"}

// PhaseLocal is in [Host.Phases] too if the host reused files: it then had all of them. See [Reuse].
const PhaseLocal = control.PointLocal

// points are where Phases stand in a record.
var points = map[string]string{
	"resolved": control.PointResolved, "first byte": control.PointFirstByte, "indexed": control.PointIndexed,
	"mounted": control.PointReady + string(control.Mounted), "warm": control.PointReady + string(control.Warm),
	"complete": control.PointReady + string(control.Complete), "first exec": control.PointFirstExec,
}

// Earlier is how a host did in stages before this one, beside those hosts of this job that were in them too.
type Earlier struct {
	Stages int     `json:"stages"` // with at least minCommon hosts of this job
	Slow   int     `json:"slow"`   // of them, how many it was slow in
	Factor float64 `json:"factor"` // median of its time ÷ the median host's
}

// Always reports whether a host that is slow now was slow in most stages before.
func (e *Earlier) Always() bool { return e != nil && e.Stages >= 2 && 2*e.Slow > e.Stages }

// minCommon is how many hosts two stages have to have in common to be compared.
const minCommon = 3

// ErrEmpty says that no node has a record of the stage.
var ErrEmpty = errors.New("no node has a record")

var levels = [...]control.Ready{control.Mounted, control.Warm, control.Complete}

func level(r control.Ready) int { return max(0, slices.Index(levels[:], r)) }

// hostNames are the names in "name=address" or "name".
func hostNames(hosts []string) []string {
	names := make([]string, len(hosts))
	for i, h := range hosts {
		names[i] = control.HostName(h)
	}
	return names
}

// add enters one host.
func (r *Report) add(v *visit, e *Earlier) {
	c := v.Record
	began := c.Began.Sub(r.Began).Seconds() // negative after a prefetch
	h := Host{
		Host: c.State.Host, Error: c.State.Error, Start: max(0, time.Duration(v.start-instant(r.Began)).Seconds()), Took: v.took(),
		Ready: c.State.Ready, Mount: c.State.Mount,
		Phases: map[string]float64{}, Bytes: Sources{c.State.Bytes, c.State.Sent}, Late: c.State.Late, Work: c.Work, Bound: c.Bound.Seconds(), Earlier: e,
		ReadWait: v.reads(), StartWait: length(v.own), Idle: v.cost.forPeer, Overlap: v.overlap(), Prefetched: measured(c).Prefetched,
		rendezvous: v.phases[control.PartRendezvous], laterSteps: v.laterSteps(), request: v.phases[phaseRequest] + v.phases[control.PartSetup],
		readsFiles: originOf(c.Image) == sourceFileSystem,
	}
	for _, name := range Phases {
		if t, ok := c.State.At(points[name]); ok {
			h.Phases[name] = max(0, began+t.Seconds())
		}
	}
	r.isPull = r.isPull || v.phases[control.PartPull] > 0
	r.isAgentless = r.isAgentless || c.Agentless
	r.isUnindexed = r.isUnindexed || v.awaitedWholeImage()
	r.isLazy = r.isLazy || v.awaitedOnlyAPart()
	r.waitedForData = r.waitedForData || v.waitedLongForData()
	r.addReuse(&h, c.State, began)
	if note := c.State.Fallback; note != "" && !slices.Contains(r.Notes, note) {
		r.Notes = append(r.Notes, note)
	}
	if p, ok := c.State.Part(control.PartProlog); ok {
		h.Prolog = &Prolog{began + p.Start.Seconds(), began + p.End.Seconds()}
		r.Prologs += (p.End - p.Start).Seconds()
	}
	if c.Bound < 0 {
		h.Bound = -1
		r.ClockUnknown++
	} else {
		r.ClockBound = max(r.ClockBound, h.Bound)
	}
	r.Size, r.Layers = max(r.Size, c.State.Total), max(r.Layers, c.Layers)
	r.Bytes.Sources, r.Bytes.Sent = r.Bytes.Add(c.State.Bytes), r.Bytes.Sent+c.State.Sent
	switch c.State.Phase {
	case control.PhaseDone:
		r.Ready++
	case control.PhaseFailed:
		r.Failed++
		h.Error = cmp.Or(h.Error, "it failed")
	default:
		if measured(c).Released > 0 {
			h.Error = cmp.Or(h.Error, "the job ended before the image was ready")
		}
		if c.Agentless {
			h.Error = cmp.Or(h.Error, "it was killed before the image was ready, or is still waiting")
		}
		h.Error = cmp.Or(h.Error, "not ready yet: "+c.State.Phase)
	}
	r.Hosts = append(r.Hosts, h)
}

func (r *Report) addReuse(h *Host, s control.HostState, began float64) {
	if s.Reused == 0 {
		return
	}
	r.Reuse, h.Reused = cmp.Or(r.Reuse, new(Reuse)), s.Reused
	r.Reuse.Hosts++
	r.Reuse.Bytes += s.Reused
	if t, ok := s.At(control.PointLocal); ok {
		h.Phases[PhaseLocal] = max(0, began+t.Seconds())
		r.Reuse.Local++
		r.Reuse.After = max(r.Reuse.After, h.Phases[PhaseLocal])
	}
}

// done are the hosts that got ready.
func (r *Report) done() (list []Host) {
	for _, h := range r.Hosts {
		if h.Error == "" {
			list = append(list, h)
		}
	}
	return list
}

// sum computes what is said of all hosts together.
func (r *Report) sum(run, earlier []*visit, price float64) {
	var reads float64
	for _, v := range run {
		r.NodeSeconds, r.Idle = r.NodeSeconds+v.cost.start+v.cost.forPeer, r.Idle+v.cost.forPeer
		reads += v.cost.reads + v.cost.forPeersReads
		r.Overlap += v.overlap()
	}
	for _, v := range earlier {
		r.EarlierRuns += v.waiting()
	}
	r.Waiting = r.NodeSeconds + reads + r.EarlierRuns
	if perSecond := price / 3600; price > 0 {
		r.Money = &Money{
			PerHour: price, Total: r.NodeSeconds * perSecond, Idle: r.Idle * perSecond, Reads: reads * perSecond, Waiting: r.Waiting * perSecond,
		}
	}
	r.sumReads(reads)
	r.compareTimes()
}

// compareTimes sets the figures that say how well the hosts were coordinated.
func (r *Report) compareTimes() {
	var took []float64
	for _, h := range r.Hosts {
		r.StartSkew = max(r.StartSkew, h.Start)
	}
	for _, h := range r.done() {
		took = append(took, h.Took)
		r.Makespan = max(r.Makespan, h.end())
		r.Slowest = max(r.Slowest, h.Took)
	}
	if len(took) == 0 {
		return
	}
	r.Median = costmodel.Quantile(took, 0.5)
	if r.Median > 0 {
		r.Ratio = r.Slowest / r.Median
	}
}

// earlierOf compares hosts in the stages that they had before: only those that enough of them had together tell anything.
func earlierOf(earlier map[string][]control.Earlier) map[string]*Earlier {
	type one struct {
		host string
		took float64
	}
	stages := map[string][]one{}
	for host, list := range earlier {
		seen := map[string]bool{}
		for _, e := range list {
			key := e.ID + "|" + string(e.Asked)
			if !seen[key] && e.Took > 0 { // the newest of a stage that was asked for twice
				seen[key] = true
				stages[key] = append(stages[key], one{host, e.Took.Seconds()})
			}
		}
	}
	factors := map[string][]float64{}
	for _, hosts := range stages {
		if len(hosts) < minCommon {
			continue
		}
		var took []float64
		for _, h := range hosts {
			took = append(took, h.took)
		}
		m := costmodel.Quantile(took, 0.5)
		for _, h := range hosts {
			factors[h.host] = append(factors[h.host], h.took/m)
		}
	}
	out := map[string]*Earlier{}
	for host, f := range factors {
		e := &Earlier{Stages: len(f), Factor: costmodel.Quantile(f, 0.5)}
		for _, x := range f {
			if x > SlowAbove {
				e.Slow++
			}
		}
		out[host] = e
	}
	return out
}

// SlowestHosts are the hosts that took longest, at most n, slowest first; hosts that failed before all.
func (r *Report) SlowestHosts(n int) []Host {
	list := slices.Clone(r.Hosts)
	slices.SortStableFunc(list, func(a, b Host) int {
		return cmp.Or(-cmp.Compare(min(1, len(a.Error)), min(1, len(b.Error))), -cmp.Compare(a.end(), b.end()))
	})
	return list[:min(n, len(list))]
}
