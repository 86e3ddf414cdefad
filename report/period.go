package report

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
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
	Silent     []Silent `json:"silent"`     // hosts that did not answer
	Restricted []string `json:"restricted"` // hosts that only report jobs shared with the asking host
	Truncated  []string `json:"truncated"`  // hosts whose history is full and begins after Since
	Incomplete int      `json:"incompleteStages"`
}

// Totals are sums over stages.
type Totals struct {
	Stages        int     `json:"stages"`
	Failed        int     `json:"failed"`    // on at least one host
	NodeHours     float64 `json:"nodeHours"` // from the first host's start until the last was ready
	Cost          float64 `json:"cost,omitempty"`
	RegistryBytes int64   `json:"registryBytes"`
	SavedBytes    int64   `json:"savedBytes"`    // that came from peers and not from a registry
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

// A SlowHost was slow at least twice, and in at least a third of the stages that it could be compared in.
type SlowHost struct {
	Host   string  `json:"host"`
	Stages int     `json:"stages"`
	Slow   int     `json:"slow"`
	Factor float64 `json:"factor"` // mean of its time ÷ the median host's, when it was slow
}

// A Collector builds a Period from hosts' answers as they arrive, keeping little of each record.
type Collector struct {
	period Period
	stages map[stageKey][]visit
}

type stageKey struct {
	id, image string
	prestage  bool // no job waits for it
}

// A visit is one host's part in a stage.
type visit struct {
	host               string
	start              float64 // seconds after Since
	took               [len(levels)]float64
	level, nodes       int
	size, origin, peer int64
	cold, failed       bool
	fromFileSystem     bool
	seeds              map[string]control.Sources
}

// NewCollector returns a collector of the stages that began at or after since.
func NewCollector(since time.Time) *Collector {
	return &Collector{
		period: Period{
			Since: since, Images: []ImageTotals{}, SlowHosts: []SlowHost{}, Prestage: []ImageTotals{},
			Silent: []Silent{}, Restricted: []string{}, Truncated: []string{},
		},
		stages: map[stageKey][]visit{},
	}
}

// Add takes one host's answer.
func (c *Collector) Add(h control.HostRecords) {
	p := &c.period
	if h.Error != "" {
		p.Silent = append(p.Silent, Silent{h.Host, h.Error})
		return
	}
	p.Hosts++
	if h.Restricted {
		p.Restricted = append(p.Restricted, h.Host)
	}
	if h.Truncated {
		p.Truncated = append(p.Truncated, h.Host)
	}
	for _, r := range h.Records {
		s := r.State
		if r.Began.Before(p.Since) || !s.Done() {
			continue
		}
		v := visit{
			host: h.Host, start: r.Began.Sub(p.Since).Seconds(), level: level(r.Asked), nodes: max(r.Nodes, len(r.Hosts)),
			size: s.Total, origin: s.Bytes.Origin, peer: s.Bytes.Peer, cold: s.Bytes.Store < s.Total, failed: s.Phase == control.PhaseFailed,
			seeds: s.Seeds, fromFileSystem: originOf(r.Image) == sourceFileSystem,
		}
		for i, ready := range levels {
			v.took[i] = timeUntil(s, ready)
		}
		key := stageKey{r.ID, r.Image, r.Job == "prestage"}
		c.stages[key] = append(c.stages[key], v)
	}
}

// attempts splits the visits of a stage that ran several times, as that of a requeued job does.
func attempts(visits []visit) (all [][]visit) {
	slices.SortFunc(visits, func(a, b visit) int { return cmp.Or(cmp.Compare(a.start, b.start), cmp.Compare(a.host, b.host)) })
	from, seen := 0, map[string]bool{}
	for i, v := range visits {
		if i > 0 && (seen[v.host] || i-from == visits[from].nodes || v.start-visits[i-1].start > attemptGap.Seconds()) {
			all, from = append(all, visits[from:i]), i
			clear(seen)
		}
		seen[v.host] = true
	}
	return append(all, visits[from:])
}

func askedLevel(attempt []visit) int {
	return slices.MaxFunc(attempt, func(a, b visit) int { return a.level - b.level }).level
}

func (t *Totals) add(attempt []visit, waited bool, price float64) {
	var makespan float64
	var cold, failed bool
	var fromPeers int64
	asked, seeds := askedLevel(attempt), seedBytes{}
	sent, saved := &t.RegistryBytes, &t.SavedBytes
	if attempt[0].fromFileSystem {
		sent, saved = &t.FileBytes, &t.SavedFileBytes
	}
	for _, v := range attempt {
		makespan = max(makespan, v.start+v.took[asked]-attempt[0].start)
		cold, failed = cold || v.cold, failed || v.failed
		*sent += v.origin
		fromPeers += v.peer
		seeds.merge(v.seeds)
	}
	*sent += seeds.fromRegistry().Origin
	*saved += max(0, fromPeers-seeds.fromRegistry().Origin)
	if !waited {
		return
	}
	hours := makespan * float64(len(attempt)) / 3600
	t.Stages++
	t.NodeHours += hours
	t.Cost += hours * price
	if failed {
		t.Failed++
	} else if cold {
		t.ColdStages++
		t.ColdNodeHours += hours
	}
}

// compareHosts counts who was slow among the hosts that had to fetch the image.
func compareHosts(attempt []visit, hosts map[string]SlowHost) {
	var fetched []Host
	asked := askedLevel(attempt)
	for _, v := range attempt {
		if v.cold && !v.failed {
			fetched = append(fetched, Host{Host: v.host, Start: v.start, Took: v.took[asked]})
		}
	}
	if len(fetched) < minCommon {
		return
	}
	typical := medianOf(fetched)
	for _, h := range fetched {
		s := hosts[h.Host]
		s.Host, s.Stages = h.Host, s.Stages+1
		if typical.exceededBy(h) {
			s.Slow++
			s.Factor += (h.Took/typical.took - s.Factor) / float64(s.Slow)
		}
		hosts[h.Host] = s
	}
}

// Period returns the summary. Price is in dollars per node-hour, or 0.
func (c *Collector) Period(price float64) *Period {
	p, images, hosts := c.period, map[string]ImageTotals{}, map[string]SlowHost{}
	for _, key := range slices.SortedFunc(maps.Keys(c.stages), func(a, b stageKey) int { return cmp.Compare(a.id, b.id) }) {
		for _, attempt := range attempts(c.stages[key]) {
			image := images[key.image]
			image.Image, image.Size = key.image, max(image.Size, attempt[0].size)
			image.add(attempt, !key.prestage, price)
			images[key.image] = image
			p.add(attempt, !key.prestage, price)
			compareHosts(attempt, hosts)
			if len(attempt) < attempt[0].nodes {
				p.Incomplete++
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(images)) {
		p.Images = append(p.Images, images[name])
		if images[name].ColdStages >= 2 {
			p.Prestage = append(p.Prestage, images[name])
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
	slices.Sort(p.Restricted)
	slices.Sort(p.Truncated)
	return &p
}
