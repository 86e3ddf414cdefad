package costmodel

import "slices"

// A Use is how a job gets an image without muster.
type Use struct {
	// Conversion is set if the image is in a registry, but the nodes read a file that was made from it.
	Conversion Conversion `json:"conversion,omitempty"`
	// ReadWhole is set if each node copies or unpacks the file, and does not mount it. An image that each node pulls is then
	// unpacked in every run, even if it is cached.
	ReadWhole bool `json:"read_whole,omitempty"`
	// Compresses is set if each node that pulls the image makes a file of it, as Apptainer does.
	Compresses bool `json:"compresses,omitempty"`
	// Repeats is the number of further steps, each of which unpacks the image again.
	Repeats int `json:"repeats,omitempty"`
	// PullsPerNode is the number of a node's tasks that each pull the image at the same time. Zero means one.
	PullsPerNode int `json:"pulls_per_node,omitempty"`
}

func (u Use) converts() bool { return u.Compresses || u.Conversion == ConvertedInJob }

func (u Use) copies() float64 { return float64(max(1, u.PullsPerNode)) }

// A Conversion says when an image becomes a file on the shared file system.
type Conversion string

// The times of a conversion.
const (
	ConvertedInJob   Conversion = "in-job"     // by one node, while the others wait
	ConvertedEarlier Conversion = "earlier"    // at no cost to the job
	DownloadedInJob  Conversion = "downloaded" // like ConvertedInJob, but the registry has the finished file
)

// compressRate is the assumed rate at which one core compresses files into a squashfs, in bytes per second.
const compressRate = 25e6

var convertingStrategy = Strategy{
	StrategyRegistry, "one host pulls, all read its file",
	"a pull and any conversion on one host, then reads ÷ min(link, shared-fs ÷ hosts)",
}

// EachNodePulls reports whether, without muster, every node that needs the image pulls it from a registry.
func (i Image) EachNodePulls() bool {
	return i.Directory == nil && i.File == "" && i.Use.Conversion == ""
}

// pullsWhole reports whether a strategy is the job's own way to get its image, or a variant of it.
func pullsWhole(strategy string) bool {
	return slices.Contains([]string{StrategyRegistry, "near", "ssd", "zstd"}, strategy)
}

// mostPullsInTurn is how many times a site's measured pull a node's tasks may take together. One pull may have used all of the node.
func (s *Scenario) mostPullsInTurn(p piece) float64 {
	if s.Model == Study() {
		return 1
	}
	return p.use.copies()
}

// pullers is the number of hosts that make a plain pull.
func (p piece) pullers() int {
	if p.use.Conversion != "" {
		return 1
	}
	return p.hosts
}

// readConverted is a start from a file that is made from an image in a registry.
func (s *Scenario) readConverted(strategy string, p piece, v, known values) (t start) {
	alone := p
	alone.hosts = 1
	write := p.bytes * v[ParamSquashSize] / min(v[ParamLink], v[ParamSharedFS])
	switch {
	case p.newBytes == 0:
	case p.use.Conversion == ConvertedInJob:
		t = s.withoutMuster(strategy, alone, v, known)
		t.seconds += max(v.compress(p), write)
	case p.use.Conversion == DownloadedInJob:
		t = start{seconds: max(v.pullBound(alone, v[ParamOrigin], 1, 0, 0), write), egress: p.newBytes * p.use.copies()}
	}
	t.seconds += v.readImageFile(p, v[ParamSquashSize])
	return t
}

// compress is the time for a node to make a squashfs of each copy that it pulls, beyond the time of the pull.
func (v values) compress(p piece) float64 {
	copies := p.use.copies()
	if p.pullConverts {
		copies--
	}
	return copies * p.bytes * unpackRatio / compressRate / v[ParamCores]
}

// readImageFile is like readSquashfs, but also for a file that the nodes read whole.
func (v values) readImageFile(p piece, size float64) float64 {
	if !p.use.ReadWhole {
		return v.readSquashfs(p, size)
	}
	return max(p.bytes*size/min(v[ParamLink], v[ParamSharedFS]/float64(p.hosts)), v.unpack(p))
}

// unpack is the time for a node to unpack an image that it has cached.
func (v values) unpack(p piece) float64 {
	return max(p.bytes/v[ParamInflate]/v[ParamCores], p.bytes*unpackRatio/v[ParamDisk])
}

// repeat is the wait of a further step on the same nodes.
func (s stage) repeat(strategy string) float64 {
	switch {
	case byMuster(strategy):
		return s.cached().seconds
	case pullsWhole(strategy):
		return s.v.unpack(s.piece)
	}
	return 0
}
