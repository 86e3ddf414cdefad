package swarm

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A resolvedImage is a job's manifest and configuration, as the resolver has sent them.
type resolvedImage struct {
	job    *Job
	loaded chan struct{} // closed when stage has loaded it

	whole    atomic.Pointer[origin.Image]    // with all its layers
	encoded  atomic.Pointer[[]byte]          // once the job has finished, the cache may evict its copy
	rawFiles atomic.Pointer[[]image.RawFile] // of the requested layers
}

// LoadImage waits for the resolved image, and returns the requested layers.
func (j *Job) LoadImage(ctx context.Context) (origin.Image, error) { return j.image.load(ctx) }

// Image returns the image with all its layers, or nil before it has been loaded.
func (j *Job) Image() *origin.Image { return j.image.whole.Load() }

// RawFiles returns the large files of the image that are blobs of their own, as a model's are.
func (j *Job) RawFiles() []image.RawFile {
	if files := j.image.rawFiles.Load(); files != nil {
		return *files
	}
	return nil
}

// load waits for the resolved image, checks it against the request, and returns the requested layers.
func (r *resolvedImage) load(ctx context.Context) (origin.Image, error) {
	j := r.job
	if err := j.resolution.Wait(ctx); err != nil {
		return origin.Image{}, err
	}
	if r.encoded.Load() == nil {
		b, err := j.Session.Metadata(ctx, 0)
		if err != nil {
			return origin.Image{}, err
		}
		r.encoded.Store(&b)
	}
	img, err := j.swarm.Resolver.DecodeImage(*r.encoded.Load(), j.Request(), j.Session.Plan)
	if err != nil {
		return img, fmt.Errorf("as resolved by node %s: %w", cmp.Or(j.Session.Access.Signer, "(not signed)"), err)
	}
	r.whole.Store(&img)
	wanted := img.Lowest(j.Request().Layers)
	r.rawFiles.Store(new(image.PrepareRawFiles(j.swarm.o.Store, wanted, j.swarm.Log.Logger)))
	return wanted, nil
}

// await returns the image, or nil. A job that has only just begun loads it first, which also tells the catalog.
func (r *resolvedImage) await(ctx context.Context) *origin.Image {
	if r.whole.Load() == nil {
		_, _ = r.load(ctx) // the stage reports the error
	}
	return r.whole.Load()
}

// saveProfile caches the startup profile for the image's readers.
func (r *resolvedImage) saveProfile(ctx context.Context, img origin.Image) {
	j := r.job
	for n := range j.Session.Blobs {
		if !j.Session.Plan.IsProfile(n) {
			continue
		}
		profile, err := j.Session.Metadata(ctx, n)
		if err == nil {
			r.orderStartup(img, profile)
			err = image.KeepProfile(j.swarm.o.Store, img, j.ID, profile)
		}
		if err != nil && ctx.Err() == nil {
			j.swarm.Log.Info("not using a startup profile", "job", j.ID, "cause", err)
		}
	}
}

// orderStartup tells a seed's download which ranges of the layers a profile needs first.
func (r *resolvedImage) orderStartup(img origin.Image, encoded []byte) {
	j, plan := r.job, r.job.Session.Plan
	if !slices.Contains(plan.Seeds(), plan.Me) || j.Session.Present() >= plan.Size {
		return
	}
	loader := layerindex.In(j.swarm.o.Store).Loader()
	defer loader.Close()
	indexes := map[int]*ztoc.Ztoc{}
	for i, l := range img.Layers {
		index, _ := loader.Peek(l.Digest, layerindex.Trusted, layerindex.Job(j.ID)) // without it, the layer comes last
		indexes[i] = index.Ztoc
	}
	profile, _ := lazyfs.DecodeProfile(encoded) // KeepProfile reports a damaged one
	var order []planner.Run
	listed := map[planner.Run]bool{}
	for _, used := range profile.Beginning().Ranges {
		z := indexes[used.Layer]
		if z == nil || !plan.IsLayer(plan.Number(z.Blob)) {
			continue
		}
		lo, hi := z.SpansOf(ztoc.Range{Start: used.Start, End: used.End})
		for i := lo; i < hi; i++ {
			if span := (planner.Run{Blob: plan.Number(z.Blob), Range: z.Span(i).Blob}); !listed[span] {
				order, listed[span] = append(order, span), true
			}
		}
	}
	j.Session.OrderStartup(order)
}

// list records an image that the agent has not mounted.
func (j *Job) list(img origin.Image) {
	j.swarm.Catalog.List(img)
	j.swarm.Resolver.KeepRecords(j.Request(), j.Session.Plan, img)
}

// listPartial records the image of a job that ends during its download. Otherwise no command could find or remove its data.
func (j *Job) listPartial() {
	img, isWhole := j.Image(), j.Request().Layers == 0
	isUnlisted := j.Progress.State().Ready == "" || j.traits().listsImage
	hasFetched := j.Progress.Received() > 0 && j.Session.Present() > 0
	if img != nil && isWhole && isUnlisted && hasFetched && !j.traits().Member {
		j.list(*img)
	}
}
