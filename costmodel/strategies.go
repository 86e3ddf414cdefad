package costmodel

import (
	"fmt"
	"maps"
	"math"
	"slices"
)

// A Strategy is a way to bring images to hosts.
type Strategy struct {
	Name  string `json:"name"`
	Label string `json:"label"`
	How   string `json:"how"` // the formula in words
}

// Names of the strategies that an answer leads with.
const (
	StrategyRegistry = "registry"
	StrategyFirst    = "muster"
	StrategyIndexed  = "muster-index"
	StrategyKnown    = "muster-known"
	StrategyAgain    = "muster-again"
	StrategyLater    = "muster-later"
)

// Strategies in the order of an estimate.
var Strategies = []Strategy{
	{StrategyRegistry, "every host pulls from the registry", "the fitted model, or new bytes ÷ rate if a rate is given"},
	{"near", "near registry or pull-through mirror", "a plain pull on at most 32 hosts; each layer leaves the upstream registry once"},
	{"ssd", "registry, unpacked on local SSD", "a plain pull with unpacking scaled by ssd-factor"},
	{"zstd", "registry, layers in zstd", "a plain pull with bytes scaled by zstd-size and unpacking by zstd-factor"},
	{"lazy", "lazy with an index, from the registry", "lazy-mount, then the start-up set ÷ lazy-rate, scaled by growth"},
	{"squashfs", "one squashfs or SIF on a shared file system", "the start-up set ÷ min(link, shared-fs ÷ hosts)"},
	{StrategyFirst, "muster, first pull", "resolve, transfer and index all layers, mount, read the start-up set"},
	{StrategyAgain, "muster, again on the same hosts", "mount, read the start-up set from the local cache"},
	{"prestaged", "pre-staged and unpacked before the job", "the dispatch ramp only"},
	{StrategyIndexed, "muster, with an index", "resolve, mount, fetch the start-up set once for all hosts and read it"},
	{StrategyKnown, "muster, known to the cluster", "resolve, mount, fetch the start-up set from other hosts and read it"},
	{StrategyLater, "muster, later on new hosts", "as with an index, and a profile lists the whole start-up set"},
}

// preparations are what a strategy needs beforehand. Their cost is not counted.
var preparations = map[string]string{
	"squashfs":      "one pull and conversion of each image",
	"zstd":          "each image pushed again in zstd",
	"lazy":          "an index attached to each image",
	"prestaged":     "a first pull before the job",
	StrategyAgain:   "one earlier job on these hosts",
	StrategyIndexed: "'muster index push' for each image",
	StrategyKnown:   "one earlier job on any hosts",
	StrategyLater:   "one earlier job, and the setting index.location",
}

// values are the parameters of one evaluation.
type values map[string]float64

// A start is the median host's time for one image, and the bytes that leave the registry before and after it.
type start struct{ seconds, egress, background float64 }

// figures are the totals of one evaluation of a strategy.
type figures struct {
	median, slowest, egress, background float64
	steps                               []float64
}

// growth is how much longer a pull takes on hosts than on the clusters that the rate was measured on.
func (v values) growth(hosts int) float64 {
	n := func(hosts float64) float64 { return 1 + v[ParamGrowth]*hosts/100 }
	return n(float64(hosts)) / n(min(studyNodes, float64(hosts)))
}

// unpackRatio is the assumed size of unpacked files relative to gzip layers.
const unpackRatio = 2.5

// pullBound is the least time in which every host can download a share of an image from a source of the given total
// rate, and inflate and write the given multiples of the image's compressed size.
func (v values) pullBound(p piece, source, download, inflate, write float64) float64 {
	bytes := p.newBytes * p.use.copies()
	return max(
		download*bytes/min(v[ParamLink], source/float64(p.hosts)),
		download*p.largest/v[ParamResponse],
		inflate*bytes/v[ParamInflate]/v[ParamCores],
		write*bytes/v[ParamDisk],
	)
}

// knownLimits lifts those of a node's limits that are only assumed: they must not override measured times.
func (s *Scenario) knownLimits(v values) values {
	known := maps.Clone(v)
	assumed := func(name string) bool { return s.Parameters[name].Origin == Assumed }
	for _, name := range []string{ParamLink, ParamResponse, ParamDisk} {
		if assumed(name) {
			known[name] = math.Inf(1)
		}
	}
	if assumed(ParamCores) && assumed(ParamInflate) && assumed(ParamTransferCPU) {
		known[ParamCores] = math.Inf(1)
	}
	return known
}

// withoutMuster evaluates the strategies in which each host fetches for itself.
func (s *Scenario) withoutMuster(strategy string, p piece, v, known values) start {
	if !pullsWhole(strategy) { // a node's tasks share a mount
		p.use.PullsPerNode = 0
	}
	small, limits := p.newBytes/v[ParamRate], v
	if p.pull > 0 {
		small, limits = p.smallPull*v[ParamPullFactor], known
	}
	pull, turns := small*v.growth(p.hosts), 1.0
	if p.pull > 0 && s.Parameters[ParamGrowth].Origin != Given {
		pull = p.pull * v[ParamPullFactor]
		if isUpperEnd := v[ParamPullFactor] > s.Parameters[ParamPullFactor].Mid; isUpperEnd {
			turns = s.mostPullsInTurn(p)
			pull = max(pull, p.unrelieved) * turns
		}
	}
	all, origin, touched := float64(p.hosts)*p.newBytes*p.use.copies(), v[ParamOrigin], v[ParamTouched]
	unpackIn := func(factor float64) float64 {
		transfer := min(pull, p.newBytes/v[ParamLink])
		return transfer + (pull-transfer)*factor
	}
	switch strategy {
	case StrategyRegistry:
		return start{seconds: max(pull, limits.pullBound(p, origin, 1, 1, unpackRatio)), egress: all}
	case "near":
		bound := max(p.newBytes/origin, limits.pullBound(p, v[ParamMirror], 1, 1, unpackRatio))
		if p.unlimited > 0 {
			small = p.unlimited * v[ParamPullFactor]
		}
		return start{seconds: max(min(small*turns, pull), bound), egress: p.newBytes}
	case "ssd":
		return start{seconds: max(unpackIn(v[ParamSSD]), limits.pullBound(p, origin, 1, 1, unpackRatio)), egress: all}
	case "zstd":
		size, factor := v[ParamZstdSize], v[ParamZstdFactor]
		return start{seconds: max(unpackIn(factor)*size, limits.pullBound(p, origin, size, factor, unpackRatio)), egress: all * size}
	case "lazy": // what an earlier image has read of a shared layer is taken to be cached
		faults := p.newBytes * touched / v[ParamLazyRate] * v.growth(p.hosts)
		return start{seconds: v[ParamLazyMount] + max(faults, v.pullBound(p, origin, touched, touched, touched)), egress: all * touched}
	case "squashfs": // one file for each image, so nothing is shared between them
		return start{seconds: v.readSquashfs(p, v[ParamSquashSize])}
	}
	return start{} // prestaged
}

// withMuster evaluates muster's strategies. A site's own measurements take precedence over the physical model.
func (s *Scenario) withMuster(strategy string, p piece, v, known values) start {
	st := stage{p, v, s.Plan}
	if strategy == StrategyAgain || p.newBytes == 0 {
		return st.cached()
	}
	first := st.first()
	if p.staged > 0 {
		limits := stage{p, known, s.Plan}
		first.seconds = max(p.staged*v[ParamPullFactor], limits.network(p.newBytes, true), limits.local(p.newBytes, s.Parameters[ParamInflate].Origin != Assumed))
	} else {
		first.seconds = max(first.seconds, v[paramSiteMount]) // it is no faster than the site's lazy starts
	}
	var lazy start
	switch {
	case strategy == StrategyKnown && p.isFetchedWhole():
		lazy.seconds = st.fixed() + st.transfer(p.newBytes, false, true)
	case strategy == StrategyKnown:
		lazy = st.known()
	case strategy == StrategyFirst, p.isFetchedWhole():
		return first
	case strategy == StrategyIndexed:
		lazy = st.indexed(v[ParamProfiled])
	default:
		lazy = st.indexed(1)
	}
	lazy.seconds = min(lazy.seconds, first.seconds)
	if mount := v[paramSiteMount]; mount > 0 && strategy != StrategyKnown { // the site's starts have waited for the registry
		lazy.seconds = max(lazy.seconds, min(mount+st.read(), first.seconds))
	}
	return lazy
}

// evaluate is one strategy with one value for each parameter.
func (s *Scenario) evaluate(strategy string, images []piece, v values) figures {
	var f figures
	known, ramp, startOf := s.knownLimits(v), v[ParamRamp], s.withoutMuster
	if byMuster(strategy) {
		startOf = s.withMuster
	}
	for _, p := range images {
		var t start
		switch {
		case p.directory != nil:
			t = stage{p, v, s.Plan}.readDirectory(strategy)
		case p.file != "":
			t = stage{p, v, s.Plan}.readFile(strategy)
		case p.use.Conversion != "" && pullsWhole(strategy):
			t = s.readConverted(strategy, p, v, known)
		default:
			t = startOf(strategy, p, v, known)
			if p.use.Compresses && p.newBytes > 0 && pullsWhole(strategy) {
				t.seconds += v.compress(p)
			}
			if p.use.ReadWhole && pullsWhole(strategy) { // pyxis also unpacks the layers that it has cached
				t.seconds += v.unpack(piece{bytes: p.bytes - p.newBytes})
			}
		}
		t.seconds += float64(p.use.Repeats) * stage{p, v, s.Plan}.repeat(strategy)
		slowest := s.slowest(strategy, p, t, v) + ramp*float64(p.hosts)
		f.median += t.seconds
		f.slowest += slowest
		f.egress += t.egress
		f.background += t.background
		f.steps = append(f.steps, slowest)
	}
	return f
}

// slowest returns the time of the slowest host for a start of the median one.
func (s *Scenario) slowest(strategy string, p piece, t start, v values) float64 {
	ratio := v[ParamSlow]
	if byMuster(strategy) && p.stagedSpread > 0 && s.Parameters[ParamSlow].Origin != Given {
		ratio = min(ratio, p.stagedSpread) // the measured time includes what the other hosts have waited for slow ones
	}
	seconds := t.seconds * Spread{SlowShare: s.Slow}.Slowest(p.hosts, max(1, ratio))
	if byMuster(strategy) && p.hosts > 1 && s.Slow > 0 {
		received := t.egress
		switch {
		case strategy == StrategyKnown && p.isFetchedWhole():
			received = p.newBytes
		case strategy == StrategyKnown:
			received = stage{p, v, s.Plan}.startup()
		}
		seconds = max(seconds, over(received, v[paramSlowLink]))
	}
	return seconds
}

// predict fills in the times that the model has data for, and returns notes on extrapolation.
func (s *Scenario) predict(images []piece) (notes []string) {
	var plain, staged *predictor
	if m := s.Model; m != nil && len(pulled(images)) > 0 {
		staged = m.predictor(m.staged, "", s.Instance)
		if s.Parameters[ParamRate].Origin != Given {
			plain = m.Plain().predictor((*run).plain, s.Registry, s.Instance)
		}
	}
	for i, p := range images {
		images[i].pull, images[i].smallPull = plain.seconds(p, p.pullers()), plain.seconds(p, min(p.pullers(), studyNodes))
		images[i].pullConverts = plain.includesConversion(p)
		images[i].staged, images[i].stagedSpread = staged.seconds(p, p.hosts), s.spreadOfMuster()
	}
	if len(pulled(images)) > 0 {
		notes = s.relieve(images, plain)
	}
	if plain != nil {
		pulls := pulled(images)
		for i := range pulls {
			pulls[i].hosts = pulls[i].pullers()
		}
		notes = append(notes, slices.Concat(plain.extrapolation("plain pulls", pulls), plain.averaged(pulls))...)
		_, isNamed := plain.model.Growth(s.Registry)
		isMeasured := slices.ContainsFunc(plain.model.Runs, func(l learned) bool { return l.plain() && Registry(l.Image) == s.Registry })
		if !isNamed && !isMeasured && s.Registry != "" {
			notes = append(notes, fmt.Sprintf("Extrapolated: there is no data on %s; plain pulls are those of other registries.", s.Registry))
		}
	}
	if m := s.Model; staged != nil && m != Study() && len(m.Slow) > 0 {
		notes = append(notes, "The model's data have slow nodes. In some jobs one of them fetches or indexes for the others and delays them all, "+
			"so muster can take several times more or less than shown.")
	}
	if slices.ContainsFunc(pulled(images), piece.isFetchedWhole) {
		notes = append(notes, "An image whose layers are all under 4 MiB is fetched whole, with or without an index.")
	}
	switch {
	case staged != nil:
		notes = append(notes, staged.extrapolation("muster's first pulls", pulled(images))...)
	case s.Hosts > measuredNodes:
		notes = append(notes, fmt.Sprintf("muster's rows are computed from costs measured on up to %d nodes.", measuredNodes))
	}
	return notes
}
