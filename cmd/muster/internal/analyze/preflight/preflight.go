// Package preflight finds an image's problems from its manifest, config and indexes, before any layer is fetched.
package preflight

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	goruntime "runtime"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/jobspec"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/preflight/overlayprobe"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/ztoc"
)

// Numbers that estimates are made with. They are rough on purpose: the answer wanted is "seconds or
// minutes", before a byte has been fetched.
const (
	inflateFactor = 3.2   // inflated bytes of one compressed byte
	indexFactor   = 0.012 // of a layer's size, what its table takes
	dockerLayers  = 125   // docker refuses images with more layers
	hugeLayer     = 2 << 30
	emptyLayer    = 100 // blobs up to this size are a compressed archive of nothing
	manyLayers    = 30  // in a table for people
)

// How bad a finding is.
const (
	levelNote = "note" // good to know
	levelWarn = "warn" // it will work, slower or with more space than need be
	levelFail = "fail" // it will not work
)

// A Finding is a problem or remark.
type Finding struct {
	Level string `json:"level"`
	Text  string `json:"text"`
}

// A Result is what can be said about an image before any layer is fetched.
type Result struct {
	Image     string      `json:"image"`
	Digest    ztoc.Digest `json:"digest,omitempty"`
	Platform  string      `json:"platform,omitempty"`
	Platforms []string    `json:"platforms,omitempty"` // that the image exists for, when it is an index

	Layers  []layer `json:"layers"`
	Size    int64   `json:"size"`    // of all distinct blobs
	Largest int64   `json:"largest"` // layer

	OverlayLimit int `json:"overlay_limit"` // layers that this kernel's overlayfs stacks, 0 when it could not be tried

	Index       ztoc.Digest `json:"index,omitempty"`
	IndexSize   int64       `json:"index_size,omitempty"`
	IndexReason string      `json:"index_reason,omitempty"` // why none is used
	// IndexLocation names the directory or repository where indexes are stored if they are not attached to the image.
	IndexLocation string `json:"index_location,omitempty"`

	FirstPull     int64   `json:"first_pull"`         // bytes to stream before the first mount
	FirstPullTime float64 `json:"first_pull_seconds"` // estimated
	PlainTime     float64 `json:"plain_pull_seconds"` // estimated, what a pull and unpack would take
	Link          float64 `json:"link_mbit"`

	StoreDir  string `json:"store"`
	Needed    int64  `json:"space_needed"`
	Here      bool   `json:"in_store"` // the store has this image, or part of it
	Free      int64  `json:"space_free"`
	Quota     int64  `json:"quota"`
	Unpacked  int64  `json:"unpacked"` // estimated, what a plain unpack would need
	StoreKind string `json:"store_file_system"`

	// Of Size, the cache has CachedLayers, and the files of ReusedFiles more in earlier versions. Together they save SavedTime
	// of download at Link, which costs SavedCost on one host.
	CachedLayers int64   `json:"cached_layer_bytes"`
	ReusedFiles  int64   `json:"reused_file_bytes"`
	SavedTime    float64 `json:"saved_seconds"`
	SavedCost    float64 `json:"saved_usd,omitempty"`

	Findings []Finding `json:"findings"`

	local   bool // a file or a directory, which no job pulls
	archive bool
}

type layer struct {
	Digest ztoc.Digest `json:"digest"`
	Size   int64       `json:"size"`
	Kind   string      `json:"kind"` // gzip, tar, zstd, zstd:chunked, eStargz, foreign, unknown
	First  string      `json:"first"`
	Times  int         `json:"times"` // that this blob is used in the image
}

// What the first mount does with a layer.
const (
	firstIndexed = "index" // its table is fetched, its content on demand
	firstTOC     = "toc"   // it brings its own table
	firstWhole   = "whole" // small: fetched whole, whatever there is
	firstStream  = "pull"  // streamed once, its table is built
	firstDerived = "pull, re-framed"
	firstRefused = "refused"
)

func (p *Result) add(level, format string, args ...any) {
	p.Findings = append(p.Findings, Finding{level, fmt.Sprintf(format, args...)})
}

// Options are the flags of 'muster preflight' and what it needs of its caller.
type Options struct {
	Platform string
	Link     units.Megabits
	estimate.Pricing

	Config *config.Config
	Open   func(ref string) (origin.Repository, error)
	Warn   func(string) // told of each part of a job file that is skipped
	// Located looks up an image's index in index.location and in the user's index directories, and returns nil if there is none.
	// The field is optional.
	Located func(context.Context, origin.Image) *image.ListedIndex
	Trust   image.IndexTrust
}

// Run checks an image, or each image of a job file. An image that cannot be used has both a result and an error.
func Run(ctx context.Context, args []string, o Options) (results []*Result, err error) {
	if o.Link <= 0 {
		return nil, input.Errorf("--link must be more than 0 Mbit/s")
	}
	price, err := o.PerHour()
	if err != nil {
		return nil, err
	}
	refs, err := jobspec.Expand(args, o.Warn)
	for _, ref := range refs {
		p, failed := o.check(ctx, ref, price)
		if err = errors.Join(err, failed); p != nil {
			results = append(results, p)
		}
	}
	return results, err
}

func (o Options) check(ctx context.Context, ref string, price float64) (*Result, error) {
	repo, err := o.Open(ref)
	if err != nil {
		return nil, err
	}
	if r := repo.Reference(); r.File != "" { // as a mount opens it: a SIF is not read whole
		file := origin.OpenFile(r, origin.FileOptions{Identify: true})
		defer file.Close()
		repo = file
	}
	p := &Result{Image: ref, Link: float64(o.Link), Layers: []layer{}}
	img, listed := estimate.ListArchive(ctx, repo.Reference(), o.Platform)
	if !listed {
		img, err = repo.Resolve(ctx, o.Platform)
	}
	switch {
	case errors.Is(err, origin.ErrPlatform):
		p.Platforms = platformsOf(ctx, repo)
		p.add(levelFail, "it is not available for %s, only for %s", cmp.Or(o.Platform, origin.DefaultPlatform()), cmp.Or(strings.Join(p.Platforms, ", "), "none"))
		return p, err
	case errors.Is(err, origin.ErrUnsupported):
		p.add(levelFail, "%v", err)
		return p, err
	case err != nil:
		return nil, open.SuggestDirectory(ref, err)
	}
	p.Digest, p.Platform, p.Size = img.Digest, img.Platform, img.Size()
	p.local, p.archive = img.Ref.IsLocal() && img.File != nil, estimate.IsArchive(img)
	indexes, reason, err := image.ListAttached(ctx, repo, img)
	if err != nil {
		return nil, err
	}
	if len(indexes) > 0 && !o.Trust.For(img.Ref).Allows(indexes[0]) {
		indexes, reason = nil, "its attached index is not trusted for this name and these settings"
		p.add(levelNote, "%s; for a digest or with policy.command, use 'muster index push' with --soci-v2-tag or --to-location", reason)
	}
	var index image.ListedIndex
	if p.IndexReason = reason; len(indexes) > 0 {
		index = indexes[0] // the one that a mount takes
		p.Index, p.IndexReason = index.Digest, index.Reason
	}
	index.Covers = o.withLocated(ctx, p, img, index.Covers)
	p.OverlayLimit = overlayprobe.Limit(ctx)
	err = p.layers(img, index)
	p.counts()
	p.cost()
	o.space(p, img)
	o.sharing(ctx, p, repo, img, price)
	if strings.HasPrefix(img.Platform, "windows/") {
		p.add(levelFail, "it is an image for Windows")
		err = errors.Join(err, input.Unsupportedf("%s: it is an image for Windows", ref))
	}
	return p, err
}

// withLocated returns the layers that have an index, either in the attached map or found by o.Located. It records in p where o.Located
// found its indexes.
func (o Options) withLocated(ctx context.Context, p *Result, img origin.Image, attached map[ztoc.Digest]int64) map[ztoc.Digest]int64 {
	isUncovered := func(l origin.Descriptor) bool { return l.Size >= image.WholeBelow && attached[l.Digest] == 0 }
	if o.Located == nil || !slices.ContainsFunc(img.Layers, isUncovered) {
		return attached
	}
	located := o.Located(ctx, img)
	if located == nil {
		return attached
	}
	p.IndexLocation = located.Location
	maps.Copy(located.Covers, attached)
	return located.Covers
}

// platformsOf is the platforms of an index, as far as its entries say them.
func platformsOf(ctx context.Context, repo origin.Repository) (all []string) {
	r := repo.Reference()
	m, err := repo.Manifest(ctx, cmp.Or(string(r.Digest), cmp.Or(r.Tag, "latest")))
	if err != nil {
		return nil
	}
	var doc struct {
		Manifests []struct {
			Platform struct{ OS, Architecture, Variant string }
		}
	}
	if json.Unmarshal(m.Body, &doc) != nil {
		return nil
	}
	for _, d := range doc.Manifests {
		if p := d.Platform; p.OS != "" && p.OS != "unknown" {
			all = append(all, strings.Trim(p.OS+"/"+p.Architecture+"/"+p.Variant, "/"))
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// kindOf says what kind of layer a descriptor announces.
func kindOf(d origin.Descriptor) string {
	m, chunked := d.MediaType, ztoc.Announced(d.MediaType, d.Annotations)
	switch {
	case strings.Contains(m, "foreign") || strings.Contains(m, "nondistributable"):
		return "foreign"
	case d.Content.Format != 0:
		return d.Content.Format.String()
	case chunked != 0:
		return chunked.String()
	case strings.HasSuffix(m, "zstd"):
		return "zstd"
	case strings.HasSuffix(m, "gzip"):
		return "gzip"
	case strings.HasSuffix(m, ".tar"):
		return "tar"
	}
	return "unknown"
}

// layers fills p.Layers and says what the first mount does with each.
func (p *Result) layers(img origin.Image, index image.ListedIndex) (err error) {
	for _, l := range img.Layers {
		if i := slices.IndexFunc(p.Layers, func(o layer) bool { return o.Digest == l.Digest }); i >= 0 {
			p.Layers[i].Times++
			continue
		}
		row := layer{Digest: l.Digest, Size: l.Size, Kind: kindOf(l), Times: 1}
		table, indexed := index.Covers[l.Digest]
		switch {
		case row.Kind == "foreign" || row.Kind == "unknown":
			row.First = firstRefused
			p.add(levelFail, "layer %s has the media type %s, which muster does not handle", units.Digest(l.Digest), l.MediaType)
			err = input.Unsupportedf("%s: layer %s has the media type %s", p.Image, l.Digest, l.MediaType)
		case l.Digest.IsIdentity():
			row.First = firstTOC
		case l.Size < image.WholeBelow:
			row.First = firstWhole
		case row.Kind == ztoc.FormatEStargz.String() || row.Kind == ztoc.FormatZstdChunked.String():
			row.First = firstTOC
		case indexed:
			row.First = firstIndexed
			p.IndexSize += table
		case row.Kind == "zstd":
			row.First = firstDerived
		default:
			row.First = firstStream
		}
		p.Largest = max(p.Largest, l.Size)
		p.Layers = append(p.Layers, row)
	}
	return err
}

// counts finds what numbers of layers tell.
func (p *Result) counts() {
	if len(p.Layers) > 1 && p.Layers[0].Digest.IsIdentity() { // a directory, whose layers no other tool sees
		return
	}
	n, repeated, empty := 0, 0, 0
	for _, l := range p.Layers {
		n += l.Times
		repeated += l.Times - 1
		if l.Size <= emptyLayer {
			empty += l.Times
		}
	}
	if n > dockerLayers {
		p.add(levelWarn, "%d layers: docker takes at most %d. muster takes %d", n, dockerLayers, origin.MaxLayers)
	}
	if p.OverlayLimit > 0 && n > p.OverlayLimit {
		p.add(levelWarn, "%d layers: overlayfs of this kernel stacks %d. muster mounts one file system, so that limit does not apply", n, p.OverlayLimit)
	}
	if p.OverlayLimit == 0 {
		p.add(levelNote, "the layer limit of this kernel's overlayfs could not be probed")
	}
	if repeated > 0 {
		p.add(levelNote, "%d layers are repeated: fetched once, but each is a layer to other tools", repeated)
	}
	if empty > 1 {
		p.add(levelNote, "%d layers are empty", empty)
	}
	if p.Largest > hugeLayer {
		p.add(levelWarn, "the largest layer has %s: other tools fetch and unpack it in one stream", units.Bytes(p.Largest))
	}
}

// cost estimates the first start.
func (p *Result) cost() {
	var small int64
	derived := 0
	for _, l := range p.Layers {
		switch l.First {
		case firstDerived:
			derived++
			fallthrough
		case firstStream:
			p.FirstPull += l.Size
		case firstWhole:
			small += l.Size
		}
	}
	p.FirstPullTime = float64(p.IndexSize)/(p.Link*units.Mbit) + p.predict(costmodel.StrategyFirst, firstIndexed, firstTOC)
	p.PlainTime = p.predict(costmodel.StrategyRegistry)
	switch {
	case p.archive:
		p.add(levelNote, "an archive is read whole on its first use, to verify its layers")
	case p.FirstPull == 0 && p.IndexSize > 0:
		where := ""
		if p.IndexLocation != "" {
			where = " in " + p.IndexLocation
		}
		p.add(levelNote, "it has an index%s: the first start fetches %s of layer indexes and %s of small layers, then what the program reads",
			where, units.Bytes(p.IndexSize), units.Bytes(small))
	case len(p.Layers) > 0 && p.Layers[0].Digest.IsIdentity():
		p.add(levelNote, "it can be mounted at once: only what programs touch is read from the file")
	case p.FirstPull == 0:
		p.add(levelNote, "it can be mounted at once: only small layers are fetched whole")
	default:
		why := "it has no index"
		if p.IndexSize > 0 {
			why = "its index does not cover all layers"
		}
		later := "Your later starts are lazy, and 'muster index push' makes first starts lazy too"
		if derived > 0 {
			later += ", except for layers without seek points"
		}
		p.add(levelWarn, "%s: the first start streams %s, about %s at %g Mbit/s (a plain pull and unpack: about %s). %s",
			why, units.Bytes(p.FirstPull), units.Seconds(p.FirstPullTime), p.Link, units.Seconds(p.PlainTime), later)
	}
	if derived > 0 {
		p.add(levelNote, "%d zstd layers may have no seek points: if so, they are recompressed once during the download, on each new node", derived)
	}
}

// predict is this host's time until the image is mounted or unpacked, leaving out layers of the given modes.
func (p *Result) predict(strategy string, skip ...string) float64 {
	img := costmodel.Image{Name: p.Image}
	for _, l := range p.Layers {
		if l.Size > 0 && !slices.Contains(skip, l.First) {
			img.Layers = append(img.Layers, costmodel.Layer{Name: string(l.Digest), Bytes: float64(l.Size)})
		}
	}
	s := costmodel.Scenario{Images: []costmodel.Image{img}, Hosts: 1, Model: costmodel.Study(), Registry: costmodel.Registry(p.Image)}
	s.Parameters = costmodel.Defaults(s.Model, s.Registry)
	for name, v := range map[string]float64{
		costmodel.ParamLink: p.Link * units.Mbit, costmodel.ParamCores: float64(goruntime.NumCPU()),
		costmodel.ParamTouched: 0, costmodel.ParamPrice: 0,
	} {
		s.Parameters.Give(name, costmodel.Range{Low: v, Mid: v, High: v}, "")
	}
	e, err := costmodel.Estimate(s)
	if err != nil {
		return 0 // no layer is left to fetch
	}
	return e.Outcome(strategy).Median.Mid
}

// space compares what the image needs with what there is. A directory that does not exist is not made.
func (o Options) space(p *Result, img origin.Image) {
	p.Needed = p.Size + int64(float64(p.Size)*indexFactor)
	p.Unpacked = int64(float64(p.Size) * inflateFactor)
	dir, err := o.Config.StoreDir()
	if err != nil {
		p.add(levelWarn, "cannot locate the cache: %v", err)
		return
	}
	p.StoreDir = dir
	var used int64
	if st, err := os.Stat(filepath.Join(dir, ".")); err == nil && st.IsDir() {
		if s, err := o.Config.OpenStore(); err == nil {
			p.Quota, p.StoreKind = s.Quota(), s.FS().Type
			if u, err := s.Usage(); err == nil {
				used = u.Used
			}
			if all, err := s.List(); err == nil {
				p.Here = slices.ContainsFunc(all, func(i store.ImageInfo) bool { return i.Key == img.Digest.Hex() })
			}
			_ = s.Close()
		} else {
			p.add(levelFail, "the cache cannot be used: %v", err)
		}
	}
	var fs unix.Statfs_t
	if unix.Statfs(config.NearestExisting(dir), &fs) == nil {
		p.Free = int64(fs.Bavail) * fs.Bsize
	}
	switch {
	case p.Here:
		p.add(levelNote, "it is already cached, at least in part")
	case p.Free > 0 && p.Needed > p.Free:
		p.add(levelWarn, "%s needs %s and has %s free: what does not fit is fetched again each time it is read", dir, units.Bytes(p.Needed), units.Bytes(p.Free))
	}
	if p.Quota > 0 && p.Needed > p.Quota {
		p.add(levelWarn, "it is larger than the cache's quota of %s: parts are evicted and fetched again", units.Bytes(p.Quota))
	} else if p.Quota > 0 && !p.Here && used+p.Needed > p.Quota {
		p.add(levelNote, "other images will be evicted from the cache (%s of %s used)", units.Bytes(used), units.Bytes(p.Quota))
	}
}
