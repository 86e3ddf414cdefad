package main

import (
	"context"
	"time"

	"github.com/muster-hpc/muster/tests/bench/report"
)

// sharedFileSystem has four nodes read a model from a file system of 100 MB/s in total: through muster, and directly.
func sharedFileSystem(ctx context.Context, o options) ([]report.Row, error) {
	s, err := newSite(ctx, o, 4)
	if err != nil {
		return nil, err
	}
	defer s.Close()
	if err := writeModel(s.fs.Source+"/model", 8, o.bytes); err != nil {
		return nil, err
	}
	model := s.fs.Path + "/model"
	rate := 100e6 / o.slowdown
	s.fs.Limit(rate)
	busy := startCPUMeter()
	first, err := s.job(ctx, "first", model, o.bytes)
	if err != nil {
		return nil, err
	}
	cores := busy.share()
	read, _ := s.fs.Take()
	var agents, mounts time.Duration
	for _, h := range s.Hosts {
		cpu, _ := h.Usage()
		agents, mounts = agents+cpu, mounts+h.Others()
	}
	received := float64(len(s.Hosts)) * float64(o.bytes) / 1e9
	direct, err := s.load(func(int) string { return model }, o.bytes)
	if err != nil {
		return nil, err
	}
	return []report.Row{
		report.Figure("the model", float64(o.bytes)/1e6, "MB"),
		report.Figure("the file system", rate/1e6, "MB/s"),
		report.Figure("four nodes read a model directly", direct.Seconds(), "s"),
		report.Figure("four nodes read it through muster", first.Seconds(), "s"),
		report.Figure("busy cores meanwhile", 100*cores, "%"),
		report.Figure("CPU time of an agent", agents.Seconds()/received, "s/GB"),
		report.Figure("CPU time of a mount", mounts.Seconds()/received, "s/GB"),
		report.AtMost("through muster ÷ directly", first.Seconds()/direct.Seconds(), "×", 0.3),
		report.AtMost("read from the file system ÷ the model", float64(read)/float64(o.bytes), "×", 1.05),
	}, nil
}
