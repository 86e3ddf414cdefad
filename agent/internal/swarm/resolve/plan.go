package resolve

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A Plan is a job's spec and distribution plan as seen from this node. It is immutable. Nodes and blobs are numbered
// as in the spec; blob 0 is the resolved image.
type Plan struct {
	*planner.Plan
	Spec           *planner.JobSpec
	Encoded        []byte // Spec
	ID             string
	Job            string // the job's ID on this node; see JobOn
	Me             int
	IsSeed         bool   // this node can read the image's registry or file
	Token          []byte // the access token that this node presents
	Nodes          []peer.Host
	Candidates     []string      // nodes that can reach the registry; all, if none is known to
	Resolvers      []string      // in the order in which they are asked
	Layers         []int         // numbers of the blobs that are layers
	Digests        []ztoc.Digest // of Layers
	Size           int64         // of Layers
	Donors         []int         // numbers of the layers that are not the image's; see package reuse
	NotLazy        string        // why layers must be fetched before mounting; known only on the resolver
	Fallback       string        // see image.Image; likewise
	Offline        bool          // the registry has not confirmed the image; likewise
	OriginBytes    int64         // of the image file or of small layers, read to resolve it; known only on the resolver
	OriginRequests int64         // for those layers; likewise
	PeerBytes      int64         // of small layers that came from peers instead; likewise
	LayerWait      time.Duration // the part of resolving that was spent fetching small layers; known only on the resolver

	confirmed []ztoc.Digest // indexes that had a quorum; known only on the resolver
	numbers   map[ztoc.Digest]int
}

// NewPlan decodes and checks the spec of a job.
func (r *Resolver) NewPlan(job string, encoded []byte) (*Plan, error) {
	spec, err := planner.DecodeJobSpec(encoded)
	switch {
	case err != nil:
		return nil, err
	case JobOn(spec, r.Node.Name) != job:
		return nil, fmt.Errorf("%w: it is for job %s, not %s", planner.ErrInvalid, spec.Job, job)
	case len(spec.Blobs) == 0 || spec.Blobs[0].Kind != planner.Meta || spec.Blobs[0].Size > image.MaxResolved:
		return nil, fmt.Errorf("%w: it does not begin with the resolved image", planner.ErrInvalid)
	}
	q := RequestOf(spec)
	p := &Plan{Spec: spec, Encoded: encoded, Nodes: q.Hosts, Candidates: r.candidates(q), numbers: map[ztoc.Digest]int{}}
	plain := *spec
	if CanFollow(spec) {
		plain.Planner = planner.Version
	}
	if p.Plan, err = planner.New(&plain); err != nil {
		return nil, err
	}
	if p.Me = p.Host(r.Node.Name); p.Me < 0 {
		return nil, fmt.Errorf("%w: it does not include this node, %s", planner.ErrInvalid, r.Node.Name)
	}
	p.ID, p.Job, p.Resolvers = p.Plan.ID().String(), job, r.resolvers(spec.Job, q)
	p.IsSeed = r.Node.IsSeed() || !isRemote(spec.Image) && spec.Hosts[p.Me].Seed
	p.Token = authz.TokenFor(spec, p.Me)
	for n, b := range spec.Blobs {
		p.numbers[b.Digest] = n
		if spec.IsDonor(n) {
			p.Donors = append(p.Donors, n)
		} else if b.Kind == planner.Layer {
			p.Layers, p.Digests, p.Size = append(p.Layers, n), append(p.Digests, b.Digest), p.Size+b.Size
		}
	}
	return p, nil
}

// identityFlag is added to the planner version of a spec with an identity digest. Agents that would try to verify such a
// layer then take it for another planner's, and resolve the file themselves.
const identityFlag = 1 << 16

// sparseFlag is the same for a directory with sparse files, whose listing earlier agents cannot decode.
const sparseFlag = 1 << 15

// plannerVersion returns the version that this node gives a spec.
func plannerVersion(spec *planner.JobSpec) uint32 {
	own := planner.JobSpec{Planner: planner.Version | spec.Planner&sparseFlag}
	if slices.ContainsFunc(spec.Blobs, func(b planner.Blob) bool { return b.Digest.IsIdentity() }) {
		own.Planner |= identityFlag
	}
	own.SetDonors(min(spec.Donors(), reuse.MaxDonors))
	return own.Planner
}

// CanFollow reports whether a spec is for this node's planner.
func CanFollow(spec *planner.JobSpec) bool { return spec.Planner == plannerVersion(spec) }

// Replan adapts a stored spec to this planner version. The blobs and nodes stay, so the tag is not resolved again and
// all upgraded nodes of the job arrive at the same plan.
func Replan(encoded []byte) []byte {
	if spec, err := planner.DecodeJobSpec(encoded); err == nil {
		spec.Planner = plannerVersion(spec)
		if b, err := spec.Encode(); err == nil {
			return b
		}
	}
	return encoded
}

// Number returns the number of a blob, or -1.
func (p *Plan) Number(d ztoc.Digest) int {
	if n, ok := p.numbers[d]; ok {
		return n
	}
	return -1
}

// IsLayer reports whether n is the number of a layer or a donor.
func (p *Plan) IsLayer(n int) bool {
	return n >= 0 && n < len(p.Spec.Blobs) && p.Spec.Blobs[n].Kind == planner.Layer
}

// NodesIndex reports whether the job's index of a layer is built by its nodes, or had a quorum of others. Any other is
// attached to the image, or part of the layer.
func (p *Plan) NodesIndex(layer ztoc.Digest) bool {
	index := p.Spec.Blobs[p.Number(layer)].Ztoc
	return index == "" || slices.Contains(p.confirmed, index)
}

// IsProfile reports whether blob n is a startup profile.
func (p *Plan) IsProfile(n int) bool {
	return n > 0 && p.Spec.Blobs[n].Kind == planner.Meta && !p.IsForReuse(n)
}

// Descriptor describes blob n by digest and size.
func (p *Plan) Descriptor(n int) origin.Descriptor {
	return origin.Descriptor{Digest: p.Spec.Blobs[n].Digest, Size: p.Spec.Blobs[n].Size}
}

// TreeAt returns the distribution tree of the byte at off in blob n.
func (p *Plan) TreeAt(n int, off int64) int { return p.Tree(p.PieceAt(n, off)) }

// PiecesIn lists the pieces of blob n that r touches.
func (p *Plan) PiecesIn(n int, r ztoc.Range) (list []planner.Piece) {
	if !r.Empty() {
		for x, last := p.PieceAt(n, r.Start), p.PieceAt(n, r.End-1); x <= last; x++ {
			list = append(list, x)
		}
	}
	return list
}

// LargestUnindexed returns the largest layer that lacks an index and is big enough to need one, or -1.
func (p *Plan) LargestUnindexed() int {
	largest, size := -1, int64(image.WholeBelow-1)
	for _, n := range p.Layers {
		if b := p.Spec.Blobs[n]; b.Ztoc == "" && b.Size > size {
			largest, size = n, b.Size
		}
	}
	return largest
}

// Generated holds the content of blobs that a resolver makes and no registry has.
type Generated = map[ztoc.Digest][]byte

// Blobs lists what staging an image delivers to each node, in the order of the spec.
func Blobs(found *image.Surveyed) (blobs []planner.Blob, content Generated, err error) {
	content = Generated{}
	add := func(k planner.Kind, b []byte) ztoc.Digest {
		d := ztoc.DigestOf(b)
		if content[d] == nil && len(b) > 0 {
			content[d] = b
			blobs = append(blobs, planner.Blob{BlobRef: ztoc.BlobRef{Digest: d, Size: int64(len(b))}, Kind: k})
		}
		return d
	}
	resolved, err := image.EncodeImage(found.Image)
	if err != nil {
		return nil, nil, err
	}
	add(planner.Meta, resolved)
	if len(found.Profile) > 0 {
		add(planner.Meta, found.Profile)
	}
	var layers []planner.Blob
	first := found.StartRanges()
	for i, l := range found.Image.Lowest(len(found.Tables)).Layers {
		b := planner.Blob{BlobRef: l.Ref(), Kind: planner.Layer, First: first[l.Digest]}
		if slices.ContainsFunc(layers, func(o planner.Blob) bool { return o.Digest == b.Digest }) {
			continue
		}
		if t := found.Tables[i]; t != nil {
			b.Ztoc = add(planner.Table, t)
		}
		layers = append(layers, b)
	}
	// Layers without an index come first, largest first: they decide when the image can be mounted.
	slices.SortStableFunc(layers, func(x, y planner.Blob) int {
		if (x.Ztoc == "") != (y.Ztoc == "") {
			return cmp.Compare(len(x.Ztoc), len(y.Ztoc))
		}
		if x.Ztoc != "" {
			return 0
		}
		return cmp.Compare(y.Size, x.Size)
	})
	return append(blobs, layers...), content, nil
}
