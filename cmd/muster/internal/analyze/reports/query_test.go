package reports

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// stagesOn is a Source with stages of Slurm job 7. Each string lists the nodes of one stage.
type stagesOn []string

func (s stagesOn) Records(_ context.Context, q control.RecordsRequest, each func(control.RecordsEvent)) error {
	if q.Job != "slurm-7" || len(s) == 0 {
		return control.Errorf(control.CodeNotFound, "no such job")
	}
	for _, nodes := range s {
		each(control.RecordsEvent{Stages: []control.Record{{ID: nodes, Hosts: strings.Split(nodes, ",")}}})
	}
	return nil
}

func TestFindsAllStagesOfAJob(t *testing.T) {
	for name, c := range map[string]struct {
		local, own, controller stagesOn
		want                   string
	}{
		"one stage on all nodes":      {stagesOn{"a,b"}, nil, stagesOn{"a,b"}, "a,b"},
		"also a step on another node": {stagesOn{"a,b"}, nil, stagesOn{"b", "a,b"}, "b a,b"},
		"an earlier run elsewhere":    {stagesOn{"a,b"}, nil, stagesOn{"a,b,c"}, "a,b,c"},
		"steps on different nodes":    {stagesOn{"a"}, nil, stagesOn{"a", "b"}, "a b"},
		"the controller has none":     {stagesOn{"a"}, nil, nil, "a"},
		"a step without the agents":   {stagesOn{"a,b"}, stagesOn{"b"}, nil, "a,b b"},
		"the same, from a login node": {nil, stagesOn{"b"}, stagesOn{"a,b"}, "a,b b"},
	} {
		q := Query{
			Client: c.local, Own: c.own, Controller: func() Source { return c.controller },
			Slurm: func(context.Context, string, ...string) (string, error) { return "7|7|a,b", nil },
		}
		found, err := q.find(t.Context(), "7")
		var got []string
		for _, job := range found {
			for _, stage := range job.stages {
				got = append(got, stage.ID)
			}
		}
		if err != nil || strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %v, %v; want %s", name, got, err, c.want)
		}
	}
}

func TestAsksTheControllerUnlessAJobHadOneNode(t *testing.T) {
	for listing, want := range map[string]int{"7|7|a": 1, "7|7|a,b": 2, "": 2} {
		q := Query{
			Client: stagesOn{"a"}, Controller: func() Source { return stagesOn{"a", "b"} },
			Slurm: func(context.Context, string, ...string) (string, error) { return listing, nil },
		}
		found, err := q.find(t.Context(), "7")
		if err != nil || countStages(found) != want {
			t.Errorf("Slurm lists %q: %+v, %v", listing, found, err)
		}
	}
}

func TestSaysThatSlurmHasForgottenAJob(t *testing.T) {
	for listing, isTold := range map[string]bool{"7|7|a": false, "": true, "no Slurm": false} {
		var notes strings.Builder
		q := Query{Client: stagesOn{"a"}, Notes: &notes, Slurm: func(context.Context, string, ...string) (string, error) {
			if listing == "no Slurm" {
				return "", errors.New("slurm.conf not found")
			}
			return listing, nil
		}}
		if _, err := q.find(t.Context(), "7"); err != nil || strings.Contains(notes.String(), "only one member") != isTold {
			t.Errorf("Slurm lists %q: %q, %v", listing, &notes, err)
		}
	}
}

// tasksOnOneNode is a Source with jobs that have all waited for the same 12 s, without agents.
type tasksOnOneNode []string

func (s tasksOnOneNode) Records(ctx context.Context, q control.RecordsRequest, each func(control.RecordsEvent)) (err error) {
	if !q.Since.IsZero() {
		for _, job := range s {
			err = cmp.Or(err, s.Records(ctx, control.RecordsRequest{Job: job}, each))
		}
		return err
	}
	if !slices.Contains(s, q.Job) {
		return control.Errorf(control.CodeNotFound, "no such job")
	}
	stages := []control.Record{{
		ID: q.Job + "/1", Job: q.Job, Hosts: []string{"a"}, Began: time.Unix(1e9, 0), Agentless: true, Asked: control.Mounted,
		State:     control.HostState{Phase: control.PhaseDone, Took: 12 * time.Second},
		StartWait: &control.StartWait{Spans: []control.Phase{{End: 12 * time.Second}}},
	}}
	each(control.RecordsEvent{Stages: stages, Hosts: []control.HostRecords{{Host: "a", Records: stages}}})
	return nil
}

// waitsOn is a Source on which one job has waited for some seconds on each of its nodes. Without any, it is not running.
type waitsOn map[string]time.Duration

func (s waitsOn) Records(_ context.Context, _ control.RecordsRequest, each func(control.RecordsEvent)) error {
	if len(s) == 0 {
		return control.ErrNoAgent
	}
	for node, seconds := range s {
		each(control.RecordsEvent{Hosts: []control.HostRecords{{Host: node, Records: []control.Record{{
			ID: fmt.Sprint(node, seconds), Job: fmt.Sprint(node, seconds), Nodes: 1, Began: time.Unix(1e9+100*int64(seconds), 0), Asked: control.Mounted,
			State:     control.HostState{Phase: control.PhaseDone, Took: seconds * time.Second},
			StartWait: &control.StartWait{Spans: []control.Phase{{End: seconds * time.Second}}},
		}}}}})
	}
	return nil
}

func TestPeriodHasTheWaitsWithoutAgents(t *testing.T) {
	for name, c := range map[string]struct {
		agents  waitsOn
		hosts   []string
		seconds float64
		nodes   int
	}{
		"beside agents": {waitsOn{"a": 1, "b": 2}, nil, 33, 3},
		"on some nodes": {waitsOn{"a": 1, "b": 2}, []string{"a", "b"}, 13, 2},
	} {
		q := Query{Client: c.agents, Own: waitsOn{"a": 10, "c": 20}, Hosts: c.hosts}
		p, err := q.Period(t.Context(), time.Unix(1, 0))
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if math.Abs(p.NodeHours*3600-c.seconds) > 0.01 || p.Hosts != c.nodes {
			t.Errorf("%s: %.1f s on %d nodes, want %.0f s on %d", name, p.NodeHours*3600, p.Hosts, c.seconds, c.nodes)
		}
	}
}

func TestSaysThatTheControllerIsDown(t *testing.T) {
	for _, hasIssuer := range []bool{true, false} {
		var notes strings.Builder
		q := Query{Client: stagesOn{"a,b"}, Controller: func() Source { return waitsOn{} }, HasIssuer: hasIssuer, Notes: &notes}
		if _, err := q.find(t.Context(), "7"); err != nil || strings.Contains(notes.String(), "may be missing") != hasIssuer {
			t.Errorf("with an issuer: %v: %q, %v", hasIssuer, &notes, err)
		}
	}
}

func TestOneTaskOfAnArrayPaysItsShare(t *testing.T) {
	q := Query{
		Client: tasksOnOneNode{}, Own: tasksOnOneNode{"slurm-8", "slurm-9", "slurm-7"},
		Slurm: func(context.Context, string, ...string) (string, error) {
			return "7_1|8|a\n7_2|9|a\n7_3|10|a\n7_4|7|a", nil
		},
	}
	for _, id := range []string{"7_1", "9"} {
		all, err := q.Jobs(t.Context(), id)
		if err != nil || len(all) != 1 {
			t.Fatalf("%s: %d reports, %v", id, len(all), err)
		}
		if all[0].Waiting != 4 {
			t.Errorf("%s has waited %.1f s, but three tasks shared 12 s", id, all[0].Waiting)
		}
	}
}

func TestJobsOnOneNodeAddUpToTheirPeriod(t *testing.T) {
	q := Query{Client: tasksOnOneNode{}, Own: tasksOnOneNode{"slurm-8", "slurm-9"}}
	all, err := q.Jobs(t.Context(), "8", "9")
	if err != nil || len(all) != 2 || all[0].Waiting != 6 || all[1].Waiting != 6 {
		t.Fatalf("two jobs shared 12 s: %+v, %v", all, err)
	}
	q.Client = waitsOn{"b": 1}
	if p, err := q.Period(t.Context(), time.Unix(1, 0)); err != nil || math.Abs(p.NodeHours*3600-13) > 0.01 {
		t.Errorf("with another job of 1 s: %+v, %v", p, err)
	}
}

func TestJobWithoutRecordsDoesNotHideTheOthers(t *testing.T) {
	q := Query{Client: tasksOnOneNode{}, Own: tasksOnOneNode{"slurm-8", "slurm-9"}}
	all, err := q.Jobs(t.Context(), "8", "77", "9")
	if len(all) != 2 || !isNotFound(err) {
		t.Errorf("%d reports, %v", len(all), err)
	}
}

// askedNodes is a Source that keeps the nodes of the last request.
type askedNodes struct{ nodes []string }

func (a *askedNodes) Records(_ context.Context, q control.RecordsRequest, _ func(control.RecordsEvent)) error {
	a.nodes = q.Hosts
	return nil
}

func TestSearchesFewNodesOfALargeJob(t *testing.T) {
	var asked askedNodes
	q := Query{Client: &asked, Slurm: func(context.Context, string, ...string) (string, error) { return "7|7|n[1-4000]", nil }}
	if _, err := q.find(t.Context(), "7"); err != nil || len(asked.nodes) != maxHints {
		t.Errorf("%d nodes were asked, %v", len(asked.nodes), err)
	}
}
