package costmodel

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
)

// Where a parameter comes from.
const (
	Given    = "given"    // by the user
	Measured = "measured" // on this machine, now
	Fitted   = "fitted"   // on pulls: the study's, or a site's own
	Assumed  = "assumed"  // by whoever wrote this program; the note says on what grounds
)

// A Parameter is a number that an estimate is made with.
type Parameter struct {
	Name   string `json:"name"`
	Unit   string `json:"unit"`
	Range         // Low and High are equal to Mid where it is certain
	Origin string `json:"origin"`
	Note   string `json:"note"`
}

// Parameters by name. The names are in [Defaults].
type Parameters map[string]Parameter

// Names of parameters.
const (
	ParamPrice      = "price"
	ParamRate       = "rate"
	ParamGrowth     = "growth"
	ParamRamp       = "ramp"
	ParamSlow       = "slow-ratio"
	ParamLink       = "link"
	ParamOrigin     = "origin-rate"
	ParamSharedFS   = "shared-fs"
	ParamEgress     = "egress-price"
	ParamNAT        = "nat-price"
	ParamTouched    = "touched"
	ParamLazyMount  = "lazy-mount"
	ParamLazyRate   = "lazy-rate"
	ParamInflate    = "inflate"
	ParamSSD        = "ssd-factor"
	ParamZstdSize   = "zstd-size"
	ParamZstdFactor = "zstd-factor"
	ParamSquashSize = "squashfs-size"
	ParamWarm       = "warm-mount"
	ParamHop        = "hop"

	ParamPullFactor  = "pull-factor"
	ParamLatency     = "origin-latency"
	ParamResponse    = "response-rate"
	ParamMirror      = "mirror-rate"
	ParamCores       = "node-cores"
	ParamDisk        = "disk-rate"
	ParamTransferCPU = "transfer-cpu"
	ParamReadCPU     = "read-cpu"
	ParamProfiled    = "profiled"
	ParamMetadata    = "metadata-rate"

	// Present only with a site's model.
	paramSiteMount = "site-mount"
	paramSlowLink  = "slow-link"
)

func (p Parameters) set(name, unit string, r Range, origin, note string) {
	p[name] = Parameter{Name: name, Unit: unit, Range: r, Origin: origin, Note: note}
}

// Give replaces a parameter's value by one from the user.
func (p Parameters) Give(name string, r Range, note string) {
	p.set(name, p[name].Unit, r, Given, note)
}

// around is v with a range of the given factor to either side.
func around(v, factor float64) Range { return Range{v / factor, v, v * factor} }

func exactly(v float64) Range { return Range{v, v, v} }

// studyNodes is the cluster that the fitted rate belongs to: the growth with the cluster counts from there.
const studyNodes = 32

// Defaults are the parameters that m and the program bring, all but the price, which nobody can assume. registry is where the
// images are, as [Registry] names it.
func Defaults(m *Model, registry string) Parameters {
	p := physicalDefaults()
	p.setPlain(m.Plain(), Registry(registry))
	p.setMuster(m)
	return p
}

// setMuster sets what a model of muster's own reports knows.
func (p Parameters) setMuster(m *Model) {
	source := "fitted on " + m.Source
	if m.Warm.Mid > 0 {
		p.set(ParamWarm, "s", m.Warm, Fitted, "time to mount a cached image: "+source)
	}
	var mounts []float64
	strategies := []string{"muster-mounted"}
	// Unlike a job's nodes, those of a study's lazy start each read from the registry.
	if !slices.ContainsFunc(m.Runs, func(l learned) bool { return l.Strategy == lazyStart && l.Hosts > 1 }) {
		strategies = append(strategies, lazyStart)
	}
	for _, strategy := range strategies {
		if f, ok := m.Mount[strategy+"|"+ContentApp]; ok {
			mounts = append(mounts, f.Fixed)
		}
	}
	if len(mounts) > 0 {
		p.set(paramSiteMount, "s", around(slices.Min(mounts), 1.5), Fitted, "time for muster to mount an image lazily: "+source)
	}
	if r, ok := m.Ramp[ContentApp]; ok && m.Plain() != m {
		for _, name := range []string{ParamRamp, "site-ramp"} { // the JSON of earlier releases has the second
			p.set(name, "s/host", around(r[1], 2), Fitted, "ramp of muster's stages: "+source)
		}
	}
}

// setPlain sets what a model knows of pulls without muster.
func (p Parameters) setPlain(m *Model, registry string) {
	set := p.set
	source := "fitted on " + m.Source
	if m.Rate.Mid > 0 {
		set(ParamRate, "B/s", m.Rate, Fitted, "download and unpack per node; replaces the model if given: "+source)
	} else {
		set(ParamRate, "B/s", Range{22e6, 31.5e6, 46e6}, Assumed, "the study's; the model given has no real pull above 200 MB")
	}
	if e := m.Accuracy.Unseen; e.N > 0 {
		set(ParamPullFactor, "×", around(1, 1+e.P90), Fitted, "scales the pulls that the model predicts; the range is the P90 error on unseen images")
	}
	worst, best := 0.0, math.Inf(1)
	for key := range maps.Keys(m.Pull) {
		name, isApp := strings.CutSuffix(key, "|"+ContentApp)
		if !isApp || byMuster(name) {
			continue
		}
		if g, ok := m.Growth(name); ok {
			worst, best = max(worst, g), min(best, g)
		}
	}
	if g, ok := m.Growth(registry); ok {
		set(ParamGrowth, "per 100 nodes", Range{g / 2, g, 1.5 * g}, Fitted, "longer pulls in larger clusters from "+registry+": "+source)
	} else {
		if math.IsInf(best, 1) {
			best = 0
		}
		note := "longer pulls in larger clusters: between the best and the worst registry of " + m.Source
		if registry != "" {
			note += fmt.Sprintf(", which does not show it for %q", registry)
		}
		set(ParamGrowth, "per 100 nodes", Range{best, best, worst}, Assumed, note)
	}
	if r, ok := m.Ramp[ContentApp]; ok {
		set(ParamRamp, "s/host", Range{r[1] / 2, r[1], 2 * r[1]}, Fitted, "between the first and the last start of a pull: "+source)
	} else {
		set(ParamRamp, "s/host", Range{0.02, 0.04, 0.08}, Assumed, "the study's")
	}
	if m.Spread.SlowShare > 0 {
		set(ParamSlow, "×", m.Spread.SlowRatio, Fitted, fmt.Sprintf("slow nodes against the median, %.1f %% of nodes: %s", 100*m.Spread.SlowShare, source))
	} else {
		set(ParamSlow, "×", Range{1, 1, 1.18}, Assumed, "no slow node in the model's data")
	}
	mount := Range{0.5, 1.2, 4}
	origin, note := Assumed, "to mount an image with an index: measured on one machine"
	if f, ok := anyMount(m); ok {
		mount, origin, note = Range{f / 2, f, 3 * f}, Fitted, "to mount a streamed image: "+source
	}
	set(ParamLazyMount, "s", mount, origin, note)
	pd, ssd := m.Pull["gke-ar-pd|"+ContentZeros].PerUnpackedGB, m.Pull["gke-ar-ssd|"+ContentZeros].PerUnpackedGB
	if pd > 0 && ssd > 0 {
		f := min(1, ssd/pd)
		set(ParamSSD, "×", Range{max(0.4, f-0.2), f, 1}, Fitted, "time to unpack on local SSD against persistent disk, images of zeros: "+source)
	} else {
		set(ParamSSD, "×", Range{0.5, 0.75, 1}, Assumed, "time to unpack on local SSD against persistent disk")
	}
}

var assumedLink = Range{0.6e9, 1.25e9, 3e9}

// physicalDefaults are the parameters that need no model.
func physicalDefaults() Parameters {
	p := Parameters{}
	set := p.set
	set(ParamLink, "B/s", assumedLink, Assumed, "network rate of each node: 10 Gbit/s; give --link")
	set(ParamOrigin, "B/s", Range{1.7e9, 6e9, 24e9}, Assumed, "total rate of the registry: the highest that the study saw; give --origin-rate")
	set(ParamSharedFS, "B/s", Range{1e9, 5e9, 20e9}, Assumed, "reads of all nodes together from a shared file system; give --shared-fs")
	set(ParamMetadata, "files/s", around(10e3, 4), Assumed, "files that all nodes together can open on the shared file system; matters for directories")
	set(ParamEgress, "$/GB", exactly(0), Assumed, "price of registry egress: none within a region; give --egress-price")
	set(ParamNAT, "$/GiB", exactly(0), Assumed, "price of NAT gateway traffic: no gateway; give --nat-price (Cloud NAT: 0.045)")
	set(ParamTouched, "share", Range{0.02, 0.13, 0.3}, Assumed, "startup working set, the part of an image read before the first output: 0.13 for 'import torch', measured on one machine")
	set(ParamLazyRate, "B/s", Range{5e6, 9.7e6, 30e6}, Assumed, "compressed bytes that a program faults in one after another: SOCI and stargz, 'import torch', one machine")
	set(ParamInflate, "B/s", around(indexRate, 2), Assumed, "compressed bytes decompressed, hashed and indexed per core as they stream; --measure measures it here")
	set(ParamPullFactor, "×", around(1, 1.5), Assumed, "scales the pulls that the model predicts")
	set(ParamLatency, "s", Range{0.01, 0.05, 0.2}, Assumed, "latency of one registry request")
	set(ParamResponse, "B/s", Range{30e6, 60e6, 120e6}, Assumed, "rate of one registry response")
	set(ParamMirror, "B/s", around(12.5e9, 4), Assumed, "total rate of a near registry or mirror: 100 Gbit/s")
	set(ParamCores, "cores", Range{4, 16, 64}, Assumed, "cores of a node that are free for the start; a fraction if nodes share a machine")
	set(ParamDisk, "B/s", Range{0.25e9, 1e9, 3e9}, Assumed, "rate of a node's local disk")
	set(ParamTransferCPU, "s/GB", around(transferCPU, 2), Assumed, "CPU time to receive, verify, store and forward: from muster's benchmarks")
	set(ParamReadCPU, "s/GB", around(readCPU, 2), Assumed, "CPU time to read compressed bytes through a mount: from muster's benchmarks")
	set(ParamProfiled, "share", exactly(0), Assumed, "part of the startup working set that a published profile lists; 1 if the index has a profile")
	set(ParamZstdSize, "×", Range{0.8, 0.9, 1}, Assumed, "size of zstd layers against gzip")
	set(ParamZstdFactor, "×", Range{0.55, 0.7, 0.9}, Assumed, "time to unpack zstd layers relative to gzip, where decompression is 40 % of it")
	set(ParamSquashSize, "×", Range{0.9, 1.05, 1.3}, Assumed, "size of a squashfs or SIF file against gzip layers")
	set(ParamWarm, "s", around(mountCPU, 3), Assumed, "time to mount a cached image")
	set(ParamHop, "s", Range{0.005, 0.02, 0.1}, Assumed, "one piece from node to node in muster's swarm")
	return p
}

// anyMount is the time of a mount, of real images where there are any.
func anyMount(m *Model) (float64, bool) {
	for _, content := range []string{ContentApp, ContentZeros} {
		for _, key := range slices.Sorted(maps.Keys(m.Mount)) {
			if strings.HasSuffix(key, "|"+content) && !byMuster(key) {
				return m.Mount[key].Fixed, true
			}
		}
	}
	return 0, false
}

// Registry names the registry of an image by its host, as models do: ghcr.io is ghcr, Artifact Registry is ar.
func Registry(host string) string {
	host = strings.ToLower(strings.TrimSpace(host))
	if _, rest, ok := strings.Cut(host, "://"); ok {
		host = rest
	}
	host, _, _ = strings.Cut(host, "/")
	host = strings.TrimSuffix(host, ":443")
	for _, known := range []struct{ suffix, name string }{
		{"ghcr.io", "ghcr"},
		{"pkg.dev", "ar"},
		{"gcr.io", "gcr"},
		{".amazonaws.com", "ecr"},
		{"public.ecr.aws", "ecr"},
		{".azurecr.io", "acr"},
		{"quay.io", "quay"},
		{"nvcr.io", "nvcr"},
		{"docker.io", "dockerhub"},
	} {
		if host == strings.TrimPrefix(known.suffix, ".") || strings.HasSuffix(host, known.suffix) {
			return known.name
		}
	}
	return host
}

// Instances are the prices of the study in dollars per hour (2024).
var Instances = map[string]float64{
	"p5.48xlarge":      98.32,
	"p3dn.24xlarge":    34.33,
	"hpc6a.48xlarge":   2.88,
	"HB120-96rs_v3":    3.60,
	"ND40rs_v2":        22.03,
	"c2d-standard-112": 5.09,
	"n1-standard-16":   0.76,
	"n1-standard-64":   3.04,
	"V100":             2.48,
}
