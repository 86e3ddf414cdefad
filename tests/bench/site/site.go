package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/control"
	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A site is the cluster of one scenario. Its methods do what a scheduler does.
type site struct {
	*lab.Lab
	*results
	ctx   context.Context
	image *image
}

// startAgents returns when every node knows all the others. Settings are KEY=VALUE.
func (s *site) startAgents(nodes []*lab.Host, more ...string) error {
	settings := map[string]string{}
	for _, pair := range append(strings.Fields(*set), more...) {
		key, value, _ := strings.Cut(pair, "=")
		settings[key] = value
	}
	if err := s.Start(s.ctx, lab.StartOptions{Set: settings}, nodes...); err != nil {
		return err
	}
	return s.await(s.Hosts, func(st control.Status) bool {
		return len(slices.DeleteFunc(st.Peers, func(p control.Peer) bool { return p.Host == st.Host })) >= len(s.Hosts)-1
	})
}

// await polls the nodes until each one's status satisfies ok.
func (s *site) await(nodes []*lab.Host, ok func(control.Status) bool) error {
	_, err := slowest(nodes, func(h *lab.Host) (time.Duration, error) {
		for {
			st, err := h.Agent().Status(s.ctx, control.StatusRequest{})
			if err != nil || ok(st) {
				return 0, err
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
	return err
}

// slowest runs f on all nodes at once and returns the longest time.
func slowest(nodes []*lab.Host, f func(*lab.Host) (time.Duration, error)) (time.Duration, error) {
	var g errgroup.Group
	times := make([]time.Duration, len(nodes))
	for i, h := range nodes {
		g.Go(func() (err error) { times[i], err = f(h); return err })
	}
	err := g.Wait()
	return slices.Max(times), err
}

// A job is an image staged on some nodes.
type job struct {
	name   string
	nodes  []*lab.Host
	mounts []string
	took   time.Duration
	cpu    time.Duration // of agents and mounts, until mounted; set by start
}

// tagged is Ref for a repository that may come with a tag.
func (s *site) tagged(repo string) string {
	if strings.Contains(repo, ":") {
		return strings.TrimSuffix(s.Ref(repo), ":latest")
	}
	return s.Ref(repo)
}

// prologs stages the image with one request on each node.
func (s *site) prologs(name, repo string, nodes []*lab.Host, ready control.Ready) (j job, err error) {
	j = job{name: name, nodes: nodes, mounts: make([]string, len(nodes))}
	q := control.StageRequest{Job: name, Image: s.tagged(repo), Hosts: strings.Split(s.Names(nodes...), ","), Ready: ready, UID: -1, GID: -1, Here: true}
	began := time.Now()
	j.took, err = slowest(nodes, func(h *lab.Host) (time.Duration, error) {
		r, err := h.Agent().Stage(s.ctx, q, func(control.StageEvent) {})
		if err != nil {
			return 0, err
		}
		state := r.Hosts[0]
		if r.Failed > 0 {
			return 0, fmt.Errorf("%s: %s", h.Name, state.Error)
		}
		if *verbose {
			fmt.Printf("  %s %s %+v %v\n", name, h.Name, state.Bytes, state.Phases)
		}
		j.mounts[slices.Index(nodes, h)] = state.Mount
		return time.Since(began), nil
	})
	return j, err
}

// resetAfter ends a job, and restarts all agents with empty caches.
func (s *site) resetAfter(j job) error {
	_, err := j.nodes[0].Agent().Unstage(s.ctx, control.UnstageRequest{Job: j.name})
	for _, h := range s.Hosts {
		err = errors.Join(err, h.Stop())
		h.Sweep()
		err = errors.Join(err, h.Wipe())
	}
	return errors.Join(err, s.startAgents(s.Hosts))
}

// tasks tells the agents whether the job's tasks are running.
func (s *site) tasks(j job, running bool) error {
	_, err := slowest(j.nodes, func(h *lab.Host) (time.Duration, error) {
		return 0, h.Agent().Tasks(s.ctx, control.TasksRequest{Job: j.name, Running: running})
	})
	return err
}

// start runs a job's prologs and then the command. It returns what was spent until the last node's first output.
func (s *site) start(name, repo string, nodes []*lab.Host) (job, cost, error) {
	before := s.usage(nodes)
	j, err := s.prologs(name, repo, nodes, control.Mounted)
	used := s.usage(nodes).since(before)
	j.cpu = used.agents + used.mounts
	if err == nil {
		err = s.tasks(j, true)
	}
	if err != nil {
		return j, cost{}, err
	}
	c, err := s.firstOutput(nodes, j.mounts)
	c.elapsed += j.took
	c.usage = c.usage.since(before)
	return j, c, err
}

// plain times the command from the unpacked directory, after a run that fills the page cache.
func (s *site) plain(nodes []*lab.Host) (cost, error) {
	roots := slices.Repeat([]string{s.image.root}, len(nodes))
	if _, err := s.firstOutput(nodes[:1], roots); err != nil {
		return cost{}, err
	}
	c, err := s.firstOutput(nodes, roots)
	s.add("plain directory: first output", c.elapsed.Seconds(), "s", 0)
	s.add("plain directory: CPU", c.program.Seconds(), "s", 0)
	return c, err
}

// firstOutput runs the command on each node, in its root. Usage is read at the first output, since exiting costs CPU too.
func (s *site) firstOutput(nodes []*lab.Host, roots []string) (c cost, err error) {
	var mu sync.Mutex
	c.elapsed, err = slowest(nodes, func(h *lab.Host) (time.Duration, error) {
		cmd := h.Command("bwrap", "--ro-bind", roots[slices.Index(nodes, h)], "/", "--dev", "/dev", "--proc", "/proc",
			"--ro-bind", "/sys", "/sys", "--tmpfs", "/tmp", "/bin/sh", "-c", *command)
		first, _, err := benchlab.AtFirstOutput(cmd, func() {
			mu.Lock()
			defer mu.Unlock()
			program, now := treeCPU(cmd.Process.Pid), s.usage([]*lab.Host{h})
			now.program, now.mounts = c.program+program, c.mounts+now.mounts-program
			c.usage = now
		})
		return first, err
	})
	return c, err
}

// inT converts a duration to multiples of T.
func (s *site) inT(d time.Duration) float64 { return float64(d) / float64(s.image.unit()) }
