package image

import "context"

// reindex builds the indexes of layers from which an earlier release may have derived a blob without need, so that other nodes can
// use them. The cached index is correct, so a start neither downloads anything for this nor fails over it.
func (f *finder) reindex(ctx context.Context) error {
	if f.o.RequireLazy || f.o.Table != nil {
		return nil
	}
	for i, l := range f.img.Layers {
		if !l.Indexed() || !l.Index.MayHaveSeekPoints(l.Descriptor) {
			continue
		}
		if !f.o.ForIndex && f.o.Store.Present(l.Ref()) < l.Size {
			continue
		}
		f.o.Progress.expect(l.Digest, l.Size)
		err := f.pull(ctx, i, coresFor(l.Descriptor, l.Size, 1, f.budget))
		if err != nil && f.o.ForIndex {
			return err
		}
		if err != nil {
			f.o.Log.Info("keeping a derived blob", "layer", l.Digest, "cause", err)
		}
	}
	return nil
}
