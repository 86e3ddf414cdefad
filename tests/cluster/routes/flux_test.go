package routes

import (
	"fmt"
	"os/exec"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/flux"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

var fluxCommands = batchCommands{
	submit:  "flux batch -N%d --requires=host:%s %s %s",
	step:    "flux run -N%d --requires=host:%s -n%d -o cpu-affinity=off %s %s",
	cancel:  "flux cancel %s",
	running: "flux jobs -no {state} %s | grep -v INACTIVE || true",
}

// fluxScheduler runs one cell at a time, because the lab's Flux has only one user.
type fluxScheduler struct {
	instance *flux.Instance
	inUse    sync.Mutex
}

func skipWithoutFlux(t *testing.T) {
	if _, err := exec.LookPath("flux"); err != nil {
		t.Skip("flux is not on PATH")
	}
}

func (s *site) startFlux(t *testing.T) error {
	instance, err := flux.New(s.t.Context(), lab.Options{Hosts: 1 + siteNodes, Upstream: s.registry})
	if err != nil {
		return err
	}
	s.scheduler, s.env = &fluxScheduler{instance: instance}, instance.Env()
	if err := s.adopt(instance.Lab); err != nil {
		return err
	}
	if err := s.prepareNodes(t, "/dev/null"); err != nil { // Flux's plug-in does not use the step program
		return err
	}
	if err := s.setUpAgents("--scheduler flux"); err != nil {
		return err
	}
	// The hooks run as the owner here, and as root on a real site. They need this directory to mount images.
	for _, h := range s.Hosts {
		if _, err := s.run(root, h, fmt.Sprintf("install -d -o %d /run/muster/jobs", flux.OwnerID)); err != nil {
			return err
		}
	}
	return nil
}

func (f *fluxScheduler) newUser(c *cell, _ int) user {
	f.inUse.Lock()
	c.cleanup(f.inUse.Unlock)
	c.user = user{id: flux.OwnerID, home: f.instance.Home}
	var earlier []process
	for _, h := range c.site.Hosts {
		earlier = append(earlier, c.processes(h)...)
	}
	return user{id: flux.OwnerID, home: f.instance.Home, earlier: earlier}
}

func (*fluxScheduler) submit(c *cell, src *source, settings string) allocation {
	return fluxCommands.submitJob(c, src, settings)
}
