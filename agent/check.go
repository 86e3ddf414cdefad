package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
)

// checkTimeout bounds an attempt to resolve an image for 'muster doctor'.
const checkTimeout = 25 * time.Second

// check tries what a job of the caller would need of the network. It stages and caches nothing.
func (a *Agent) check(ctx context.Context, c control.Caller, q control.CheckRequest) (*control.Check, error) {
	result := a.monitor.Network()
	if q.Image == "" {
		result.Peers = a.monitor.CheckPeers(ctx)
		return &result, nil
	}
	if ref, err := origin.ParseReference(q.Image); err == nil && ref.IsLocal() {
		return nil, fmt.Errorf("%w: %s is not in a registry", control.ErrRefused, q.Image)
	}
	request, err := a.swarm.RequestOf(ctx, c, control.StageRequest{Image: q.Image, Secret: q.Secret, UID: -1})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if result.Seed {
		result.Registries = []control.RegistryCheck{a.checkRegistry(ctx, request)}
	} else {
		result.Registries = a.checkSeeds(ctx, request)
	}
	return &result, nil
}

func (a *Agent) checkSeeds(ctx context.Context, q resolve.Request) (all []control.RegistryCheck) {
	for _, s := range a.swarm.Resolver.CheckSeeds(ctx, q) {
		c := control.RegistryCheck{Host: s.Seed}
		if s.Err != nil && !errors.As(s.Err, &c.Error) {
			c.Error = &control.Error{Text: s.Err.Error(), Code: control.CodeNoAgent}
		}
		all = append(all, c)
	}
	return all
}

func (a *Agent) checkRegistry(ctx context.Context, q resolve.Request) control.RegistryCheck {
	repo, err := a.o.Repository(q.Image, q.Secret)
	if err == nil {
		_, err = repo.Resolve(ctx, q.Platform)
	}
	c := control.RegistryCheck{Host: a.o.Name}
	if err != nil {
		c.Error = &control.Error{Text: origin.Explain(q.Image, err).Error(), Code: a.o.ExitCode(err)}
	}
	return c
}
