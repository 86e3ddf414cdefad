package main

import (
	"context"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/bench/report"
)

// tenTimes stages a model, and ten of a tenth of its size with shards of the same size, on two nodes. Both fill as much of
// the page cache, so that they pay the same for writeback and, in a virtual machine, for memory that the host has to provide.
func tenTimes(ctx context.Context, o options) ([]report.Row, error) {
	smallTime, smallMemory, err := stageOnNewAgents(ctx, o, 10)
	if err != nil {
		return nil, err
	}
	largeTime, largeMemory, err := stageOnNewAgents(ctx, o, 1)
	if err != nil {
		return nil, err
	}
	return []report.Row{
		report.Figure("staging a model completely on two nodes", largeTime.Seconds(), "s"),
		report.Figure("an agent's peak memory", float64(largeMemory)/1e6, "MB"),
		report.AtMost("ten times the model: time", largeTime.Seconds()/smallTime.Seconds(), "×", 11),
		report.AtMost("ten times the model: agent memory", float64(largeMemory)/float64(smallMemory), "×", 2),
	}, nil
}

// stageOnNewAgents divides the model into so many, and stages them in turn. It returns the mean time until one is complete,
// and the highest peak memory of an agent for the first.
func stageOnNewAgents(ctx context.Context, o options, models int) (mean time.Duration, memory int64, err error) {
	const shards = 20
	s, err := newSite(ctx, o, 2)
	if err != nil {
		return 0, 0, err
	}
	defer s.Close()
	for i := range models {
		if err := writeModel(fmt.Sprint(s.fs.Source, "/model", i), shards/models, o.bytes/int64(models)); err != nil {
			return 0, 0, err
		}
	}
	for i := range models {
		name := fmt.Sprint("model", i)
		_, took, err := s.stage(ctx, s.fs.Path+"/"+name, name, control.Complete)
		if err != nil {
			return 0, 0, err
		}
		mean += took / time.Duration(models)
		if i == 0 {
			memory = s.peakMemory()
		}
	}
	return mean, memory, nil
}

func (s *site) peakMemory() (bytes int64) {
	for _, h := range s.Hosts {
		_, peak := h.Usage()
		bytes = max(bytes, peak)
	}
	return bytes
}
