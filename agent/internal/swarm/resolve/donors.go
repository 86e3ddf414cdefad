package resolve

import (
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// ReuseBlob is the number of the encoded reuse.Plan in a spec with donors.
const ReuseBlob = 1

// A donation is what earlier versions contribute to a job. The zero value is nothing.
type donation struct {
	plan    *reuse.Plan
	indexes map[ztoc.Digest][]byte // of the donors, packed, by digest
	token   []byte                 // with which this node may read a donor from outside the job
}

// MayReuse reports whether the request can do without the exact layers.
func (q Request) MayReuse() bool {
	if q.Delegation != "" {
		return q.FilesSuffice
	}
	return q.Ready != control.Complete && !q.Exact
}

// LastPlanName names the cached reuse plan of the user's last job with an image. Like the record of RecordUse, it only
// lets the same user run the same image again while the registry is down.
func (r *Resolver) LastPlanName(q Request, img origin.Image) string {
	return r.IndexTrust(q).Key(fmt.Sprintf("last used by uid %d: %s", q.UID, pinned(img)))
}

// lastDonation repeats the donation of an earlier job on this node, which needs no registry.
func (r *Resolver) lastDonation(q Request, img origin.Image) donation {
	st := r.Image.Store
	d := donation{plan: reuse.Load(st, r.LastPlanName(q, img)), indexes: map[ztoc.Digest][]byte{}}
	if d.plan == nil && q.Pulled { // that one is pinned with the image
		d.plan = reuse.Load(st, q.ID())
	}
	if d.plan == nil || !q.MayReuse() {
		return donation{}
	}
	for _, donor := range d.plan.Donors {
		l := origin.Descriptor{Digest: donor.Blob.Digest, Size: donor.Blob.Size}
		d.indexes[donor.Index] = layerindex.In(st).Get(l, layerindex.Content(donor.Index))
	}
	return d
}

// addTo extends a spec, whose layers all have an index, by the reuse plan, the donors' indexes and the donors. The startup
// working set moves to where its files are read from.
func (d donation) addTo(spec *planner.JobSpec, generated Generated, found *image.Surveyed) {
	if d.plan == nil || len(spec.Blobs)+1+2*len(d.plan.Donors) > planner.MaxBlobs {
		return
	}
	content := Generated{}
	describe := func(kind planner.Kind, b []byte) planner.Blob {
		ref := ztoc.BlobRef{Digest: ztoc.DigestOf(b), Size: int64(len(b))}
		content[ref.Digest] = b
		return planner.Blob{BlobRef: ref, Kind: kind}
	}
	profile, _ := lazyfs.DecodeProfile(found.Profile)
	var donorIndexes []*ztoc.Ztoc
	var indexes, donors []planner.Blob
	for _, donor := range d.plan.Donors {
		z, err := ztoc.Unpack(d.indexes[donor.Index])
		if err != nil {
			return
		}
		donorIndexes, indexes = append(donorIndexes, z), append(indexes, describe(planner.Table, d.indexes[donor.Index]))
		donors = append(donors, planner.Blob{BlobRef: donor.Blob, Kind: planner.Layer, Ztoc: donor.Index})
	}
	extended := *spec
	layers := slices.IndexFunc(spec.Blobs, func(b planner.Blob) bool { return b.Kind == planner.Layer })
	extended.Blobs = slices.Concat(spec.Blobs[:ReuseBlob], []planner.Blob{describe(planner.Meta, d.plan.Encode())},
		spec.Blobs[ReuseBlob:layers], indexes, spec.Blobs[layers:], donors)
	extended.SetDonors(len(donors))
	startup := d.plan.Startup(profile.Beginning(), unpack(found.Tables), donorIndexes)
	for n := range extended.Blobs {
		if b := &extended.Blobs[n]; d.plan.Layer(b.BlobRef) != nil || extended.IsDonor(n) {
			b.First = startup[b.Digest]
		}
	}
	if Describes(d.plan, &extended) {
		*spec = extended
		for digest, b := range content {
			generated[digest] = b
		}
	}
}

// Describes reports whether a reuse plan is about exactly the blobs and indexes of a spec.
func Describes(p *reuse.Plan, spec *planner.JobSpec) bool {
	listed := func(part reuse.Part, donor bool) bool {
		n := slices.IndexFunc(spec.Blobs, func(b planner.Blob) bool { return b.BlobRef == part.Blob })
		return n >= 0 && spec.Blobs[n].Ztoc == part.Index && spec.IsDonor(n) == donor
	}
	return len(p.Donors) == spec.Donors() &&
		!slices.ContainsFunc(p.Layers, func(l reuse.Layer) bool { return !listed(l.Part, false) }) &&
		!slices.ContainsFunc(p.Donors, func(d reuse.Donor) bool { return !listed(d.Part, true) })
}

// IsForReuse reports whether blob n is a donor, a donor's index or the reuse plan. The job can do without those.
func (p *Plan) IsForReuse(n int) bool {
	indexes := func(donor int) bool { return p.Spec.Blobs[donor].Ztoc == p.Spec.Blobs[n].Digest }
	return len(p.Donors) > 0 && (n == ReuseBlob || p.Spec.IsDonor(n) || slices.ContainsFunc(p.Donors, indexes))
}

// DigestsWithDonors returns Digests, followed by those of the donors.
func (p *Plan) DigestsWithDonors() []ztoc.Digest {
	list := slices.Clone(p.Digests)
	for _, n := range p.Donors {
		list = append(list, p.Spec.Blobs[n].Digest)
	}
	return list
}
