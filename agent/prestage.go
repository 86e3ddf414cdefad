package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
)

// joinTimeout is how long after the agent's start prestaging waits for gossip to find a peer.
const joinTimeout = 10 * time.Second

// Prestage brings images to this host before a job asks for them.
func (a *Agent) Prestage(ctx context.Context, c control.Caller, q control.PrestageRequest, tell func(control.PrestageEvent) error) error {
	if !a.swarm.MayActForOthers(c) {
		return fmt.Errorf("%w: only root and agent.admins may prestage images", control.ErrRefused)
	}
	images := q.Images
	if len(images) == 0 {
		images = a.o.Prestage
	}
	for _, i := range images {
		if _, err := origin.ParseReference(i); err != nil {
			return err
		}
	}
	a.awaitPeers(ctx)
	if !q.Wait {
		for _, i := range images {
			j, err := a.prestageOne(i, q.Secret[i])
			if err != nil {
				return err
			}
			if err := tell(control.PrestageEvent{Image: i, State: j.Progress.State()}); err != nil {
				return err
			}
		}
		return nil
	}
	return a.prestage(ctx, images, q.Secret, tell)
}

// awaitPeers lets an agent that has just started join the cluster, where others may have or be pulling the images.
func (a *Agent) awaitPeers(ctx context.Context) {
	if a.o.Gossip != nil && a.o.Gossip.Seeds != nil {
		ctx, cancel := context.WithDeadline(ctx, a.began.Add(joinTimeout))
		defer cancel()
		a.swarm.Node.AwaitMembers(ctx)
	}
}

// prestageOne starts to cache one image.
func (a *Agent) prestageOne(image string, secret map[string]string) (*swarm.Job, error) {
	ref, err := origin.ParseReference(image)
	if err != nil {
		return nil, err
	}
	if !origin.Secrets(secret).HasLogin() && a.o.PrestageLogin != nil && slices.Contains(a.o.Prestage, image) {
		if secret, err = a.o.PrestageLogin(a.swarm.Context(), image); err != nil {
			return nil, fmt.Errorf("image %s: %w", image, err)
		}
	}
	if !origin.Secrets(secret).HasLogin() && a.o.NodeCredentials != nil {
		secret, err = a.o.NodeCredentials(a.swarm.Context(), image)
		if err != nil {
			a.log.Warn("prestaging without the node's credentials", "image", image, "cause", err)
		}
	}
	return a.swarm.Prestage(ref, a.withFileSecret(image, secret))
}

// prestage brings images and tells how it goes, until all are here or have failed.
func (a *Agent) prestage(ctx context.Context, images []string, secret map[string]map[string]string, tell func(control.PrestageEvent) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var mu sync.Mutex
	var wg sync.WaitGroup
	var errs []error
	for _, i := range images {
		j, err := a.prestageOne(i, secret[i])
		if err != nil {
			errs = append(errs, err)
			continue
		}
		wg.Go(func() {
			for {
				s, _, changed := j.Progress.Watch()
				mu.Lock()
				if tell != nil {
					if err := tell(control.PrestageEvent{Image: i, State: s}); err != nil {
						cancel(err)
					}
				}
				if s.Phase == control.PhaseFailed {
					errs = append(errs, &control.Error{Text: s.Error, Code: s.Code})
				}
				mu.Unlock()
				if s.Done() || await.Chan(ctx, changed) != nil {
					return
				}
			}
		})
	}
	wg.Wait()
	if ctx.Err() != nil {
		errs = append(errs, context.Cause(ctx))
	}
	err := errors.Join(errs...)
	if err != nil {
		a.log.Error("images were not prestaged", "cause", err)
	}
	return err
}
