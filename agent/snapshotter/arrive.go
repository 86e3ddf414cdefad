package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/errdefs"

	"github.com/muster-hpc/muster/agent/internal/panics"
)

// An arrival is an image of which containerd has been told that its layers are there, before it can be run.
type arrival struct {
	done chan struct{} // closed when it can, or err says why not
	err  error
}

// arrive waits, beside its caller, until an image can be mounted. It has it unpacked when it cannot be, and labels its layers.
func (s *Snapshotter) arrive(image, whole string, layers []lazyLayer) {
	a := &arrival{done: make(chan struct{})}
	u := s.usersOf(image)
	u.Lock()
	before := u.coming // for others of its layers
	u.coming = a
	u.Unlock()
	started := s.arriving.Go(func() {
		if before != nil {
			<-before.done
		}
		a.err = panics.Catch(func() error { return s.finish(image, whole, layers) })
		u.Lock()
		defer u.Unlock()
		switch {
		case u.n == 0: // it was removed meanwhile, perhaps before it was asked for
			s.end(image)
		case a.err != nil && s.ctx.Err() == nil:
			u.fail(a.err)
		}
		if u.coming == a && a.err == nil { // else containerd has to be told
			u.coming = nil
		}
		close(a.done)
	})
	if !started { // a call can outlast Close
		a.err = s.ctx.Err()
		close(a.done)
	}
}

// resume continues an arrival that a restart or a failure has ended. Otherwise the next pull would succeed at once, and
// its container would wait for the image in Prepare, where containerd holds up all others.
func (s *Snapshotter) resume(ctx context.Context, top, image string) error {
	var layers []lazyLayer
	for name := top; name != ""; {
		i, err := s.Snapshotter.Stat(ctx, name)
		if err != nil {
			return err
		}
		if t, _ := treeOf(i); t.Image != image || i.Labels[labelMode] != "" {
			break
		}
		layers, name = append(layers, lazyLayer{name, i.Parent, i.Labels}), i.Parent
	}
	if len(layers) > 0 {
		s.arrive(image, "", layers)
	}
	return nil
}

func (u *users) arrival() *arrival {
	u.Lock()
	defer u.Unlock()
	return u.coming
}

func (s *Snapshotter) finish(image, whole string, layers []lazyLayer) error {
	_, err := s.o.Images.Mount(s.ctx, Tree{Image: image})
	if errors.Is(err, ErrNoMount) { // its process may have been killed
		_, err = s.o.Images.Mount(s.ctx, Tree{Image: image})
	}
	if errors.Is(err, ErrNoMount) && !s.o.RequireLazy {
		told := map[string]lazyLayer{}
		for _, l := range layers {
			told[l.labels[labelTarget]] = l
		}
		return s.unpack(s.ctx, image, err.Error(), told)
	}
	if err != nil {
		return err
	}
	_, err = s.relabel(s.ctx, layers, func(_ string, labels map[string]string) error {
		if labels[labelMode] = modeLazy; whole != "" {
			labels[labelMode], labels[labelReason] = modeFetched, whole
		}
		return nil
	})
	return err
}

// relabel changes the labels of lazy layers, all or, when change fails for one, none. containerd may have removed some: it knows only of those that it has asked for.
func (s *Snapshotter) relabel(ctx context.Context, layers []lazyLayer, change func(id string, labels map[string]string) error) (changed int, err error) {
	err = s.db.WithTransaction(ctx, true, func(ctx context.Context) error {
		for _, l := range layers {
			id, i, _, err := storage.GetInfo(ctx, l.name)
			if _, lazy := treeOf(i); errdefs.IsNotFound(err) || err == nil && !lazy {
				continue
			}
			if err == nil {
				err = change(id, i.Labels)
			}
			if err == nil {
				_, err = storage.UpdateInfo(ctx, i, "labels")
			}
			if err != nil {
				return fmt.Errorf("layer %s: %w", l.name, err)
			}
			changed++
		}
		return nil
	})
	return changed, err
}

// Walk does not show what is only half made: containerd would take it for garbage.
func (s *Snapshotter) Walk(ctx context.Context, f snapshots.WalkFunc, filters ...string) error {
	return s.Snapshotter.Walk(ctx, func(ctx context.Context, i snapshots.Info) error {
		if strings.HasPrefix(i.Name, halfPrefix) {
			return nil
		}
		return f(ctx, i)
	}, filters...)
}

// Stat says what a snapshot is. The last layer of an image is waited for until the image can be run.
func (s *Snapshotter) Stat(ctx context.Context, key string) (snapshots.Info, error) {
	i, err := s.Snapshotter.Stat(ctx, key)
	t, lazy := treeOf(i)
	if err != nil || !lazy || t.Layers > 0 {
		return i, err
	}
	u := s.usersOf(t.Image)
	a := u.arrival()
	if a == nil && i.Labels[labelMode] == "" {
		if err := s.resume(ctx, key, t.Image); err != nil {
			return i, err
		}
		a = u.arrival()
	}
	if a == nil {
		return s.Snapshotter.Stat(ctx, key)
	}
	select {
	case <-a.done:
	case <-ctx.Done():
		return i, context.Cause(ctx)
	}
	if a.err == nil {
		return s.Snapshotter.Stat(ctx, key)
	}
	u.Lock()
	defer u.Unlock()
	if u.coming == a { // told once: whoever pulls or runs it later tries again
		u.coming = nil
	}
	return i, fmt.Errorf("image %s cannot be run: %w", t.Image, a.err)
}
