package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/errdefs"

	"github.com/muster-hpc/muster/internal/panics"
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

// interruptedWait is how long a container waits for an image whose pull was interrupted.
const interruptedWait = 3 * time.Second

// mount mounts the tree below a snapshot. After an interrupted pull, containerd takes the next one for complete, so a
// container may come before the image. It then fails soon, because containerd's garbage collector waits for it, and all other
// containers for that. The download goes on.
func (s *Snapshotter) mount(ctx context.Context, on ground) (_ string, err error) {
	if s.o.Admit != nil {
		on.tree, err = s.o.Admit(ctx, on.tree)
		if err != nil {
			return "", err
		}
	}
	u := s.usersOf(on.tree.Image)
	u.Lock()
	interrupted := !on.arrived && u.coming == nil
	u.Unlock()
	if !interrupted {
		return s.o.Images.Mount(ctx, on.tree)
	}
	ctx, cancel := context.WithTimeout(ctx, interruptedWait)
	defer cancel()
	dir, err := s.o.Images.Mount(ctx, on.tree)
	if err != nil && ctx.Err() != nil {
		return "", errors.New("its pull was interrupted, and it is not ready yet; try again")
	}
	return dir, err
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
	u.Lock()
	a := u.coming
	u.Unlock()
	if a == nil {
		return i, nil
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
