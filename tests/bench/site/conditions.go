package main

import (
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// These scenarios change one condition of a start, and report the ratio.

// manyCores compares the CPU time of a first start for two values of GOMAXPROCS, from a registry without rate limits.
func (s *site) manyCores() error {
	s.Origin.SetRate(0)
	s.Origin.SetConnRate(0)
	few, fewErr := s.runOnNewNode(bare, echo, "GOMAXPROCS=2")
	many, manyErr := s.runOnNewNode(bare, echo, "GOMAXPROCS=64")
	s.add("cores: CPU, GOMAXPROCS=2", few.cpu.Seconds(), "s", 0)
	s.add("cores: CPU, GOMAXPROCS=64", many.cpu.Seconds(), "s", 0)
	s.add("cores: peak memory, GOMAXPROCS=64", float64(many.memory>>20), "MiB", 0)
	s.add("cores: CPU, 64 / 2", float64(many.cpu)/float64(few.cpu), "", 1.4)
	return errors.Join(fewErr, manyErr)
}

// slowResponses compares first starts from a registry that limits each response, as object stores do, and from one without limits.
func (s *site) slowResponses() error {
	s.Origin.SetRate(0)
	var command, agent [2]time.Duration
	for i, rate := range []int64{0, 10e6} {
		s.Origin.SetConnRate(rate)
		run, err := s.runOnNewNode(bare, echo)
		if err != nil {
			return err
		}
		j, err := s.prologs("lone", bare, s.Hosts[:1], control.Mounted)
		if err != nil {
			return err
		}
		command[i], agent[i] = run.start, j.took
		if err := s.resetAfter(j); err != nil {
			return err
		}
	}
	compare := func(name string, took [2]time.Duration) {
		s.add(name+": unlimited", took[0].Seconds(), "s", 0)
		s.add(name+": 10 MB/s each", took[1].Seconds(), "s", 0)
		s.add(name+": 10 MB/s each / unlimited", float64(took[1])/float64(took[0]), "", 1.5)
	}
	compare("responses, command", command)
	compare("responses, lone agent", agent)
	return nil
}

// afterPause compares the command on the next node with and without a pause before it.
func (s *site) afterPause() error {
	_, direct, directErr := s.runOnTwoNodes(bare, program{command: *command})
	_, paused, pausedErr := s.runOnTwoNodes(bare, program{pause: 5 * time.Second, command: *command})
	s.add("pause: the next node's command, without", direct.load.Seconds(), "s", 0)
	s.add("pause: the next node's command, with", paused.load.Seconds(), "s", 0)
	s.add("pause: with / without", float64(paused.load)/float64(direct.load), "", 1.15)
	return errors.Join(directErr, pausedErr)
}
