package report

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
)

// A Period sums up the stages of a cluster over some time.
type Period struct {
	Since time.Time `json:"since"`
	Hosts int       `json:"hosts"` // that have answered
	Totals
	Images    []ImageTotals `json:"images"`    // costliest first
	SlowHosts []SlowHost    `json:"slowHosts"` // most often slow first
	Prestage  []ImageTotals `json:"prestage"`  // images that jobs had to wait for repeatedly, most avoidable first

	// Gaps in the data; each makes the totals too low.
	Silent     []Silent `json:"silent"`           // hosts that did not answer
	Copied     []string `json:"copied,omitempty"` // hosts that did not answer, but whose records the controller has
	Restricted []string `json:"restricted"`       // hosts that only report jobs shared with the asking host
	Truncated  []string `json:"truncated"`        // hosts whose history is full and begins after Since
	Incomplete int      `json:"incompleteStages"`
}

// Totals are sums over stages.
type Totals struct {
	Stages        int     `json:"stages"`
	Failed        int     `json:"failed"`    // on at least one host
	NodeHours     float64 `json:"nodeHours"` // of waiting: the sum of Report.Waiting
	Cost          float64 `json:"cost,omitempty"`
	RegistryBytes int64   `json:"registryBytes"`
	SavedBytes    int64   `json:"savedBytes"`    // that nodes needed, less those that a registry has sent
	ColdStages    int     `json:"coldStages"`    // in which some host lacked part of the image
	ColdNodeHours float64 `json:"coldNodeHours"` // their waiting: the most that pre-staging can save

	// FileBytes and SavedFileBytes are like RegistryBytes and SavedBytes, for image files and directories.
	FileBytes      int64 `json:"fileBytes,omitempty"`
	SavedFileBytes int64 `json:"savedFileBytes,omitempty"`
}

// ImageTotals are the totals of one image.
type ImageTotals struct {
	Image string `json:"image"`
	Size  int64  `json:"size"`
	Totals
}

// A Collector builds a Period from hosts' answers as they arrive.
type Collector struct {
	period   Period
	stages   map[string][]control.Record // by ID
	answered map[string]bool             // by host
}

// NewCollector returns a collector of the stages that began at or after since.
func NewCollector(since time.Time) *Collector {
	return &Collector{
		period: Period{
			Since: since, Images: []ImageTotals{}, SlowHosts: []SlowHost{}, Prestage: []ImageTotals{},
			Silent: []Silent{}, Restricted: []string{}, Truncated: []string{},
		},
		stages: map[string][]control.Record{}, answered: map[string]bool{},
	}
}

// Add takes an answer of one host.
func (c *Collector) Add(h control.HostRecords) {
	p := &c.period
	if h.Error != "" {
		p.Silent = append(p.Silent, Silent{h.Host, h.Error})
		return
	}
	c.answered[h.Host] = true
	p.Hosts = len(c.answered)
	if h.Copied {
		p.Copied = append(p.Copied, h.Host)
	}
	if h.Restricted {
		p.Restricted = append(p.Restricted, h.Host)
	}
	if h.Truncated {
		p.Truncated = append(p.Truncated, h.Host)
	}
	for _, r := range h.Records {
		if r.Began.Before(p.Since) {
			continue
		}
		r.State.Host, r.Nodes, r.Hosts, r.State.Late = h.Host, max(r.Nodes, len(r.Hosts)), nil, nil
		if r.StartWait != nil && !r.Agentless { // agents have many records, whose phases a period does not need
			r.State.Phases = nil
		}
		if measured(r).Beforehand {
			r.StartWait, r.Share = new(control.StartWait), nil
		}
		c.stages[r.ID] = append(c.stages[r.ID], r)
	}
}

// isCold reports whether the node lacked part of the image when the job asked for it.
func (v *visit) isCold() bool {
	lacked := v.State.Total - v.State.Bytes.Store - measured(v.Record).Prefetched
	return lacked > min(v.State.Total/100, 1<<20) // more than a file's header
}

// markCold marks the visits that lacked part of their image, or waited for it together with such a visit on their node. These find in the
// cache what the other has fetched.
func markCold(visits []*visit) {
	type place struct{ node, image string }
	downloads := map[place][]span{}
	for _, v := range visits {
		v.wasCold = v.isCold()
		if v.wasCold {
			at := place{v.State.Host, v.Image}
			downloads[at] = append(append(downloads[at], v.own...), v.readSpans()...)
		}
	}
	for at, spans := range downloads {
		downloads[at] = interval.Union(spans)
	}
	for _, v := range visits {
		together, _ := interval.Split(v.own, downloads[place{v.State.Host, v.Image}])
		v.wasCold = v.wasCold || length(together) >= max(slowLeast, enough*length(v.own))
	}
}

// countNeeded sets the bytes that each visit would have fetched without peers. Visits that use an image on a node at about the same time
// need only one copy together.
func countNeeded(visits []*visit) {
	type place struct{ node, image string }
	type download struct{ lacked, counted, until int64 }
	downloads := map[place]download{}
	slices.SortStableFunc(visits, func(a, b *visit) int { return a.Began.Compare(b.Began) })
	for _, v := range visits {
		at, lacked := place{v.State.Host, cmp.Or(string(v.Digest), v.Image)}, max(0, v.State.Total-v.State.Bytes.Store)
		d := downloads[at]
		if instant(v.Began) > d.until { // the image may have been evicted since
			d = download{}
		}
		d.lacked = max(d.lacked, lacked)
		v.needed = min(v.received(), lacked, d.lacked-d.counted)
		if v.needed > 0 {
			d.counted += v.needed
			d.until = max(d.until, instant(v.Began.Add(v.downloadTime())))
		}
		downloads[at] = d
	}
}

// downloadTime returns for how long after its beginning a visit may have been fetching its image.
func (v *visit) downloadTime() time.Duration {
	if !v.Agentless {
		return cmp.Or(measured(v.Record).Released, v.State.Took+runGap)
	}
	complete, _ := v.State.At(control.PointReady + string(control.Complete)) // its record has no end
	return max(v.State.Took, v.Waits.Until, complete)
}

// addBytes counts what a run's origin has sent, and what it would have sent besides if each node had fetched its own data once. The
// latter is negative for a run that has fetched for others.
func (t *Totals) addBytes(run []*visit) {
	sent, saved := &t.RegistryBytes, &t.SavedBytes
	if originOf(run[0].Image) == sourceFileSystem {
		sent, saved = &t.FileBytes, &t.SavedFileBytes
	}
	var needed, fromOrigin int64
	seeds := seedBytes{}
	for _, v := range run {
		needed += v.needed
		fromOrigin += v.State.Bytes.Origin
		seeds.merge(v.State.Seeds)
	}
	fromOrigin += seeds.fromRegistry().Origin
	*sent += fromOrigin
	*saved += needed - fromOrigin
}

func (t *Totals) add(run []*visit, price float64) {
	t.addBytes(run)
	var hours float64
	var asked, cold, failed bool
	for _, v := range run {
		hours += v.waiting() / 3600
		if v.asked {
			asked, cold, failed = true, cold || v.wasCold, failed || v.State.Phase == control.PhaseFailed
		}
	}
	t.NodeHours += hours
	t.Cost += hours * price
	if asked {
		t.Stages++
	}
	if failed {
		t.Failed++
	} else if cold {
		t.ColdStages++
		t.ColdNodeHours += hours
	}
}

// isRepeated reports whether a wait began after another had ended. The members of a small array wait only once, together.
func isRepeated(waits []span) bool {
	firstEnd, lastStart := int64(math.MaxInt64), int64(0)
	for _, s := range waits {
		firstEnd, lastStart = min(firstEnd, s.End), max(lastStart, s.Start)
	}
	return lastStart >= firstEnd
}

// extentOf returns the time from a run's first wait to its last.
func extentOf(run []*visit) span {
	all := span{Start: run[0].start, End: run[0].start + 1}
	for _, v := range run {
		all = span{Start: min(all.Start, v.start), End: max(all.End, v.readyAt+int64(min(v.Waits.Reads, maxOffset)))}
	}
	return all
}

// Period returns the summary. Price is in dollars per node-hour, or 0.
func (c *Collector) Period(price float64) *Period {
	p, images, hosts := c.period, map[string]ImageTotals{}, map[string]SlowHost{}
	coldWaits := map[string][]span{} // by image
	var runs [][]*visit
	for _, id := range slices.Sorted(maps.Keys(c.stages)) {
		runs = append(runs, runsOf(visitsOf(completeRecords(c.stages[id][0], c.stages[id])))...)
	}
	charge(runs)
	countNeeded(slices.Concat(runs...))
	markCold(slices.Concat(runs...))
	for _, run := range runs {
		image := images[run[0].Image]
		image.Image, image.Size = run[0].Image, max(image.Size, run[0].State.Total)
		coldBefore := image.ColdStages
		image.add(run, price)
		if image.ColdStages > coldBefore {
			coldWaits[image.Image] = append(coldWaits[image.Image], extentOf(run))
		}
		images[image.Image] = image
		p.add(run, price)
		compareHosts(run, hosts)
		if len(run) < run[0].Nodes && !run[0].WaitOnly {
			p.Incomplete++
		}
	}
	p.SavedBytes, p.SavedFileBytes = 0, 0
	for _, name := range slices.Sorted(maps.Keys(images)) {
		image := images[name]
		image.SavedBytes, image.SavedFileBytes = max(0, image.SavedBytes), max(0, image.SavedFileBytes)
		p.SavedBytes, p.SavedFileBytes = p.SavedBytes+image.SavedBytes, p.SavedFileBytes+image.SavedFileBytes
		p.Images = append(p.Images, image)
		if isRepeated(coldWaits[name]) {
			p.Prestage = append(p.Prestage, image)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(hosts)) {
		if h := hosts[name]; h.Slow >= 2 && 3*h.Slow >= h.Stages {
			p.SlowHosts = append(p.SlowHosts, h)
		}
	}
	slices.SortStableFunc(p.Images, func(a, b ImageTotals) int { return cmp.Compare(b.NodeHours, a.NodeHours) })
	slices.SortStableFunc(p.Prestage, func(a, b ImageTotals) int { return cmp.Compare(b.ColdNodeHours, a.ColdNodeHours) })
	slices.SortStableFunc(p.SlowHosts, func(a, b SlowHost) int { return b.Slow - a.Slow })
	slices.SortFunc(p.Silent, func(a, b Silent) int { return cmp.Compare(a.Host, b.Host) })
	slices.Sort(p.Copied)
	slices.Sort(p.Restricted)
	p.Truncated = append([]string{}, slices.Compact(slices.Sorted(slices.Values(p.Truncated)))...)
	return &p
}
