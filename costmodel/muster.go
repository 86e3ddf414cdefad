package costmodel

import (
	"cmp"
	"math"
)

// muster's costs, fitted on 'make bench-site' and 'make bench-swarm' on an AMD EPYC, with and without SHA-NI together. The first four
// are defaults of parameters.
const (
	transferCPU = 3.7   // CPU seconds per GB that a node receives, verifies, stores and forwards (transfer-cpu)
	indexRate   = 160e6 // compressed bytes per second that one core inflates, hashes and indexes (inflate)
	readCPU     = 8     // CPU seconds per compressed GB that a program reads through a mount (read-cpu)
	mountCPU    = 0.45  // CPU seconds per node to plan, connect and mount (warm-mount)

	resolveRequests = 4     // sequential registry requests before the first layer byte
	indexRequests   = 3     // further ones to find and fetch a published index
	indexShare      = 0.012 // size of an index relative to its layers
	missBytes       = 512e3 // start-up bytes gained by one on-demand request

	measuredNodes = 16 // the largest cluster of these benchmarks
)

// The agent's defaults.
const (
	swarmSeeds    = 16
	swarmFanout   = 4
	swarmPiece    = 256 << 10
	seedRequests  = 12 // concurrent prefetch requests per seed
	jobRequests   = 64 // and per job
	indexBuilders = 2  // nodes that index each layer

	smallLayer = 4 << 20 // bytes from which a layer gets an index

	backgroundRequests = 2 // that each seed keeps open beside a program's reads, at least
)

// A Plan holds the choices of muster's planner that affect time. Zero values mean its defaults.
type Plan struct {
	Seeds, Leaves, Fanout int     // as in [Swarm]
	Piece                 float64 // bytes
	Indexed               bool    // no layer has to be indexed
}

// isFetchedWhole reports whether a mount needs all of an image, because no layer is large enough for an index.
func (p piece) isFetchedWhole() bool { return p.largestOfAll < smallLayer }

// A stage is the physical model of muster bringing one image to its nodes.
type stage struct {
	piece
	v    values
	plan Plan
}

// network is the time for bytes to reach all nodes, from the registry or from nodes of an earlier job.
func (s stage) network(bytes float64, fromRegistry bool) float64 {
	seeds, link := s.seeds(), s.v[ParamLink]
	if !fromRegistry {
		return s.swarm(bytes, link)
	}
	return s.swarm(bytes, min(s.v[ParamOrigin], float64(seeds)*link, float64(min(seeds*seedRequests, jobRequests))*s.v[ParamResponse]))
}

func (s stage) seeds() int { return min(cmp.Or(s.plan.Seeds, swarmSeeds), s.hosts) }

// swarm is the time for bytes to reach all nodes from a source of some total rate.
func (s stage) swarm(bytes, source float64) float64 {
	seeds, link := s.seeds(), s.v[ParamLink]
	return Swarm{
		Bytes: bytes, Hosts: s.hosts, Leaves: s.plan.Leaves, Seeds: seeds, Fanout: cmp.Or(s.plan.Fanout, swarmFanout),
		Piece: min(bytes, cmp.Or(s.plan.Piece, swarmPiece)), Origin: source, Up: link, Down: link, Hop: s.v[ParamHop],
	}.Pipeline()
}

// local is the time that a node's cores and disk need for bytes. A gzip layer is indexed by a single core.
func (s stage) local(bytes float64, index bool) float64 {
	cpu, serial := bytes/1e9*s.v[ParamTransferCPU], 0.0
	if index {
		cpu += bytes / s.v[ParamInflate] * float64(min(indexBuilders, s.hosts)) / float64(s.hosts)
		serial = s.largest / s.v[ParamInflate]
	}
	return max(cpu/s.v[ParamCores], serial, bytes/s.v[ParamDisk])
}

// transfer combines both. They overlap, but delay each other when they are of similar length.
func (s stage) transfer(bytes float64, fromRegistry, index bool) float64 {
	return math.Hypot(s.network(bytes, fromRegistry), s.local(bytes, index))
}

// serial converts CPU seconds of one thread on every node to elapsed time.
func (s stage) serial(cpu float64) float64 { return cpu / min(1, s.v[ParamCores]) }

// read is the extra time that the program spends reading its start-up set once that is local.
func (s stage) read() float64 {
	touched := s.bytes * s.v[ParamTouched]
	return max(s.serial(touched/1e9*s.v[ParamReadCPU]), touched/s.v[ParamDisk])
}

func (s stage) cached() start { return start{seconds: s.serial(s.v[ParamWarm]) + s.read()} }

func (s stage) fixed() float64 { return resolveRequests*s.v[ParamLatency] + s.cached().seconds }

// first is a start without an index: the mount waits until every layer has arrived and is indexed.
func (s stage) first() start {
	return start{seconds: s.fixed() + s.transfer(s.newBytes, true, !s.plan.Indexed), egress: s.newBytes}
}

// startup is what a lazy start transfers before the program runs.
func (s stage) startup() float64 { return s.newBytes * min(1, s.v[ParamTouched]+indexShare) }

// indexed is a start with a published index. A profile lists a share of the start-up set. The rest is fetched miss by
// miss, until the background fetch has completed the image.
func (s stage) indexed(profiled float64) start {
	missed := s.newBytes * s.v[ParamTouched] * (1 - profiled)
	// A node's own background requests give way to its reads. Those of the other seeds share the registry, and their data the link.
	others := float64(s.seeds() - 1)
	missRate := min(s.v[ParamResponse], s.v[ParamOrigin]/(1+backgroundRequests*others), s.v[ParamLink]/(1+others))
	listed := math.Hypot(s.network(s.startup()-missed, true), s.local(s.startup(), false))
	onDemand := listed + missed/missBytes*s.v[ParamLatency] + missed/missRate
	whole := math.Hypot(s.network(s.newBytes, true), s.local(s.newBytes, false)+s.read()) - s.read() // the program reads meanwhile
	return start{
		seconds: s.fixed() + indexRequests*s.v[ParamLatency] + min(onDemand, whole),
		egress:  s.startup(), background: s.newBytes - s.startup(),
	}
}

// known is a start when other nodes hold image, index and profile.
func (s stage) known() start {
	return start{seconds: s.fixed() + s.transfer(s.startup(), false, false)}
}
