package swarm

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	publishTimeout = 5 * time.Minute
	publishedTTL   = 24 * time.Hour // after which an entry may have been pruned
	// startupPeriod is when a job that is still running publishes its startup profile.
	startupPeriod = startup.Recorded + startup.MaxPeriod
)

// A publisher writes what a job has learned about its image to Options.IndexLocation, on the job's first resolver only.
// It goes on after the job has ended, since many jobs are shorter than that takes.
type publisher struct{ job *Job }

func (p publisher) applies() bool {
	j := p.job
	img := j.Image()
	return j.traits().publishes && j.swarm.o.IndexLocation != nil && img != nil && !img.Ref.IsFile() &&
		j.Plan().Resolvers[0] == j.swarm.o.Name
}

// begin is called when the image is mounted.
func (p publisher) begin() {
	j := p.job
	if !p.applies() {
		return
	}
	if indexes := p.builtIndexes(); indexes != nil {
		p.write("layer indexes", func() error { return p.putIndexes(indexes) })
	}
	j.swarm.Go(func() {
		if await.Sleep(j.ctx, startupPeriod) == nil {
			p.addProfile()
		}
	})
}

// builtIndexes returns the layer indexes that nodes have built, or nil if no large layer needs one from the location.
// An entry is valid for every copy of its image, so it gets nothing that is attached in one repository.
func (p publisher) builtIndexes() published.Indexes {
	j := p.job
	img, plan := j.Image(), j.Plan()
	if j.swarm.published.Has(img.Digest) {
		return nil
	}
	cached, indexes := layerindex.In(j.swarm.o.Store), published.Indexes{}
	found := j.swarm.Resolver.IndexTrust(j.Request()).Scope(*img)
	needsOne := func(l origin.Descriptor) bool { return l.Size >= image.WholeBelow && !cached.Has(l.Digest, found) }
	if !slices.ContainsFunc(img.Layers, needsOne) {
		return nil
	}
	for _, l := range img.Layers {
		scopes := []layerindex.Scope{layerindex.Trusted}
		if plan.NodesIndex(l.Digest) && !j.indexes.IsRestored(plan.Number(l.Digest)) {
			scopes = append(scopes, layerindex.Job(j.ID))
		}
		if packed := cached.Get(l, scopes...); packed != nil {
			indexes[l.Digest] = published.Layer{Packed: packed}
		}
	}
	if len(indexes) == 0 {
		return nil
	}
	return indexes
}

// putIndexes adds the indexes that the location lacks. It first waits for staging to end, which includes confirming them
// if the job lasts long enough.
func (p publisher) putIndexes(indexes published.Indexes) error {
	j := p.job
	img, location := *j.Image(), j.swarm.o.IndexLocation
	asking, cancel := context.WithTimeout(j.swarm.ctx, publishTimeout)
	defer cancel()
	present, err := published.GetIndexes(origin.ForUpdate(asking), location, img, layerindex.MaxSize)
	if err != nil && !published.IsMissing(err) {
		return err
	}
	maps.DeleteFunc(indexes, func(layer ztoc.Digest, _ published.Layer) bool { return present[layer].Packed != nil })
	if len(indexes) == 0 {
		j.swarm.published.Put(img.Digest, true, publishedTTL)
		return nil
	}
	p.addDigests(asking, img, indexes)
	maps.Copy(indexes, present)
	if await.Chan(j.swarm.ctx, j.finished) != nil || j.failed() {
		return nil
	}
	writing, cancel := context.WithTimeout(j.swarm.ctx, publishTimeout)
	defer cancel()
	if err := published.PutIndexes(writing, location, img, indexes); err != nil {
		return err
	}
	j.swarm.published.Put(img.Digest, true, publishedTTL)
	j.swarm.Log.Audit("index-pushed", "job", j.ID, "image", j.Request().Image, "to", "index.location")
	return nil
}

// addDigests completes the indexes with their file digests, which only the node that has built one has.
func (p publisher) addDigests(ctx context.Context, img origin.Image, indexes published.Indexes) {
	j := p.job
	var lacking []ztoc.BlobRef
	for _, l := range img.Layers {
		index, ok := indexes[l.Digest]
		if !ok || l.Size < layerindex.MinDigested || l.Content.Format != 0 {
			continue
		}
		index.Digests = layerindex.In(j.swarm.o.Store).Digests(l.Digest, layerindex.Trusted)
		indexes[l.Digest] = index
		if index.Digests == nil {
			lacking = append(lacking, l.Ref())
		}
	}
	if len(lacking) == 0 {
		return
	}
	for layer, digests := range j.swarm.Resolver.FileDigests(ctx, j.Request(), img, lacking) {
		indexes[layer] = published.Layer{Packed: indexes[layer].Packed, Digests: digests}
	}
}

// addProfile is called while the job's indexes are still cached.
func (p publisher) addProfile() {
	j := p.job
	if !p.applies() || j.failed() {
		return
	}
	img := *j.Image()
	if profile := image.ProfileOf(j.swarm.o.Store, img, j.ID); profile != nil {
		p.write("a startup profile", func() error {
			ctx, cancel := context.WithTimeout(j.swarm.ctx, publishTimeout)
			defer cancel()
			return published.AddProfile(ctx, j.swarm.o.IndexLocation, img, profile)
		})
	}
}

// write runs put in the background. A later job tries again if it fails.
func (p publisher) write(what string, put func() error) {
	j := p.job
	j.swarm.Go(func() {
		if err := put(); err != nil && j.swarm.ctx.Err() == nil {
			j.swarm.Log.Warn("cannot write "+what+" to index.location", "job", j.ID, "image", j.Request().Image, "cause", err)
		}
	})
}
