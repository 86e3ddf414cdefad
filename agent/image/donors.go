package image

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// donors are the open layers of a reuse plan. The zero value has none.
type donors struct {
	plan  *reuse.Plan
	list  []lazyfs.Donor
	blobs []*store.Blob // held open, which makes them the last to be evicted
}

// openDonors opens a plan's donors. If one cannot be opened, the image does without all.
func (f *finder) openDonors(plan *reuse.Plan) donors {
	if plan == nil || len(plan.Layers) == 0 {
		return donors{}
	}
	for _, l := range f.img.Layers { // a node may have an index of its own, with other offsets
		if planned := plan.Layer(l.Ref()); planned != nil && (planned.Chunked != l.Index.Format.Chunked() || l.Content.Format != 0) {
			return donors{}
		}
	}
	d := donors{plan: plan}
	for _, donor := range plan.Donors {
		if err := d.open(f, donor); err != nil {
			f.o.Log.Info("not reusing an earlier version's layers", "layer", donor.Blob.Digest, "cause", err)
			d.close()
			return donors{}
		}
	}
	return d
}

func (d *donors) open(f *finder, donor reuse.Donor) error {
	index, err := f.loader.Peek(donor.Blob.Digest, layerindex.Content(donor.Index))
	if err != nil {
		return err
	}
	if index.Blob != donor.Blob.Digest || index.BlobSize != donor.Blob.Size {
		return ztoc.ErrIndex
	}
	blob, err := f.o.Store.Blob(donor.Blob)
	if err != nil {
		return err
	}
	d.blobs = append(d.blobs, blob)
	opened := lazyfs.Donor{Ref: donor.Blob, Ztoc: index.Ztoc, Blobs: cachedDonor{blob}}
	if f.o.Job != "" && slices.ContainsFunc(donor.Ranges, func(r ztoc.Range) bool { return len(blob.Missing(r)) > 0 }) { // the job brings it
		opened.Blobs, opened.Remote = arrivingDonor{f.blobs.chain, cachedDonor{blob}}, true
	}
	d.list = append(d.list, opened)
	return nil
}

func (d *donors) close() {
	for _, b := range d.blobs {
		_ = b.Close()
	}
}

// config returns lazyfs.Config.Reuse for some layers.
func (d *donors) config(layers []lazyfs.Layer) *lazyfs.Reuse {
	if d.plan == nil {
		return nil
	}
	r := &lazyfs.Reuse{Donors: d.list, Matches: make([][]lazyfs.Match, len(layers))}
	for i, l := range layers {
		if planned := d.plan.Layer(l.Ref); planned != nil {
			for _, m := range planned.Matches {
				r.Matches[i] = append(r.Matches[i], lazyfs.Match(m))
			}
		}
	}
	return r
}

// missing returns the ranges of a layer's blob that hold the files that no cached donor supplies.
func (d *donors) missing(z *ztoc.Ztoc) []ztoc.Range {
	planned := d.plan.Layer(ztoc.BlobRef{Digest: z.Blob, Size: z.BlobSize})
	if planned == nil {
		return []ztoc.Range{{End: z.BlobSize}}
	}
	var lost []ztoc.Range
	for _, m := range planned.Matches {
		donor, theirs := d.list[m.Donor].Ztoc, m.InDonor(m.Range)
		for i, hi := donor.SpansOf(theirs); i < hi; i++ {
			if span := donor.Span(i); len(d.blobs[m.Donor].Missing(span.Blob)) > 0 {
				part := span.Out.Intersect(theirs)
				lost = append(lost, ztoc.Range{Start: part.Start - m.Offset + m.Start, End: part.End - m.Offset + m.Start})
			}
		}
	}
	return interval.Union(append(reuse.BlobRanges(z, lost), planned.Ranges...))
}

// record adds the donors to an image's record, so that they stay as long as the image does.
func (d *donors) record(rec *store.Image, planName string) {
	if d.plan == nil {
		return
	}
	rec.Files = append(rec.Files, reuse.File(planName))
	rec.DonorRanges = map[ztoc.Digest][]ztoc.Range{}
	for _, donor := range d.plan.Donors {
		rec.Donors = append(rec.Donors, donor.Blob)
		rec.DonorRanges[donor.Blob.Digest] = donor.Ranges
		rec.Files = append(rec.Files, layerindex.Content(donor.Index).File(donor.Blob.Digest))
	}
}

// A cachedDonor is read from the cache only.
type cachedDonor struct{ blob *store.Blob }

func (c cachedDonor) ReadAt(_ context.Context, _ ztoc.BlobRef, p []byte, off int64, _ ztoc.Priority) error {
	return c.blob.ReadAt(p, off)
}

func (c cachedDonor) Reject(_ ztoc.BlobRef, r ztoc.Range, cause error) error {
	c.blob.Drop(r)
	return cause
}

func (c cachedDonor) Local(_ ztoc.BlobRef, r ztoc.Range) bool { return len(c.blob.Missing(r)) == 0 }

// An arrivingDonor is read like a layer, through the job.
type arrivingDonor struct {
	*fetch.Chain
	cached cachedDonor
}

// Local does not depend on whether the chain has opened the blob yet.
func (a arrivingDonor) Local(ref ztoc.BlobRef, r ztoc.Range) bool { return a.cached.Local(ref, r) }
