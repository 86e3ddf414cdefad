package routes

import (
	"fmt"
	"os/exec"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/flux"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

var fluxCommands = batchCommands{
	submit:  "flux batch -N%d -n%[1]d -c2 -o cpu-affinity=off --conf=resource.noverify=true --requires=host:%s %s %s",
	step:    "flux run -N%d --requires=host:%s -n%d -o cpu-affinity=off %s %s",
	cancel:  "flux cancel %s",
	running: "flux jobs -no {state} %s | grep -v INACTIVE || true",
}

type fluxScheduler struct{ instance *flux.Instance }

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
	if err := s.prepareNodes(t, "/dev/null"); err != nil { // /dev/null replaces the cmd/step binary, which Flux does not need
		return err
	}
	return s.setUpAgents("--scheduler flux")
}

func (f *fluxScheduler) newUser(c *cell, number int) user {
	name := fmt.Sprint("user", number)
	c.must(f.instance.AddUser(name, 20000+number))
	return user{id: 20000 + number, home: f.instance.Dir + "/" + name}
}

func (*fluxScheduler) submit(c *cell, src *source, settings string) allocation {
	return fluxCommands.submitJob(c, src, settings)
}
