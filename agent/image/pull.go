package image

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"slices"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// minPulls is how many layers even a small node pulls at once, to keep its link busy.
const minPulls = 4

// parallelPulls is how many layers are pulled at once. Each costs its builder's windows and buffers.
func parallelPulls() int {
	return max(minPulls, min(runtime.GOMAXPROCS(0)/2, layerindex.MaxWorkers(), 16))
}

// builder returns the index builder with the options' settings.
func (o Options) builder(cores int) layerindex.Builder {
	return layerindex.Builder{Cache: o.Store, SpanSize: o.SpanSize, Tool: o.Tool, Cores: cores, Log: o.Log}
}

// soleBuilder returns the builder for a layer that has all cores to itself.
func (o Options) soleBuilder(l origin.Descriptor) layerindex.Builder {
	return o.builder(coresFor(l, l.Size, 1, new(rootfs.Budget)))
}

// coresFor returns the cores that decompress l, out of layers with total bytes of which so many are indexed concurrently.
func coresFor(l origin.Descriptor, total int64, concurrent int, memory *rootfs.Budget) int {
	share := layerindex.Cores(l.Size, total, runtime.GOMAXPROCS(0))
	return memory.Cores(min(share, layerindex.MaxWorkers()), concurrent)
}

// pullMissing fetches the layers without an index, and builds their indexes while they arrive.
func (f *finder) pullMissing(ctx context.Context) error {
	wanted := f.wanted()
	var total int64
	for _, i := range wanted {
		total += f.layer(i).Size
		f.o.Progress.expect(f.layer(i).Digest, f.layer(i).Size)
		f.o.Store.AllocateUnlinked(f.layer(i).Ref())
	}
	// The largest layer decides when all are done, so it starts first.
	slices.SortStableFunc(wanted, func(a, b int) int { return cmp.Compare(f.layer(b).Size, f.layer(a).Size) })
	g, ctx := panics.WithContext(ctx)
	g.SetLimit(parallelPulls())
	for _, i := range wanted {
		cores := coresFor(f.layer(i), total, min(len(wanted), parallelPulls()), f.budget)
		g.Go(func() error { return f.pull(ctx, i, cores) })
	}
	if err := g.Wait(); err != nil {
		return err
	}
	for _, i := range f.missing() {
		first := duplicateOf(f.img.Resolved.Layers, i)
		f.use(i, f.img.Layers[first].Index, f.reports[first].Mode)
		f.reports[i].Reason = "the same blob as a layer below"
	}
	return nil
}

// rebuild discards the indexes that were not built just now, and pulls their layers.
func (f *finder) rebuild(ctx context.Context, cause error) error {
	for i := range f.reports {
		r := &f.reports[i]
		if !r.Mode.Lazy() {
			continue
		}
		if err := layerindex.In(f.o.Store).Delete(r.Digest, f.o.scopes(f.img.Resolved)...); err != nil {
			return err
		}
		f.img.Layers[i] = rootfs.Layer{}
		r.Mode, r.Index, r.Reason = "", 0, joinReason(r.Reason, cause.Error())
	}
	return f.pullMissing(ctx)
}

// pull streams layer i into the cache and through the builder, unless another process has done so meanwhile. The tasks of
// a job array or a workflow often start together on one node.
func (f *finder) pull(ctx context.Context, i, cores int) error {
	l, b := f.layer(i), f.o.builder(cores)
	show := f.o.Progress.layer(l.Digest)
	task := f.o.Store.BeginTask(ctx, "index of "+string(l.Digest), show)
	defer task.End()
	if ix, err := f.loader.Load(l, layerindex.Trusted); err == nil {
		show(l.Size)
		f.use(i, ix, ModeKept)
		return nil
	}
	beat := &heartbeat{task: task}
	stopBeating := beat.start()
	defer stopBeating()
	b.Progress = func(blob, _ int64) {
		show(blob)
		beat.advance(blob)
	}
	b.NoDigests = f.o.NoFileDigests
	if f.o.Index != nil {
		b.SOCISpan = f.o.Index.sociSpanOf(l)
	}
	if f.spool != nil {
		b.Contents = f.spool.passes(f.img.Resolved.Layers, i)
	}
	src, verified := f.blobs.withCRC(f.blobs.source(ctx, l), l.Digest)
	z, err := b.Build(ctx, l, beat.watch(src))
	if err != nil {
		return fmt.Errorf("image %s: layer %s: %w", f.img.Resolved.Ref, l.Digest, err)
	}
	mode := ModePulled
	if z.Blob != l.Digest {
		mode = ModeDerived
		f.reports[i].Reason = joinReason(f.reports[i].Reason, ztoc.ErrNoRestart.Error())
	} else {
		verified()
	}
	f.soci[i] = z.ForSOCI()
	f.save(i, layerindex.Trusted, z, mode)
	return nil
}

func joinReason(a, b string) string {
	if a == "" {
		return b
	}
	return a + "; " + b
}
