package reports

import (
	"context"
	"strings"
	"testing"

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
		"one stage on all nodes":      {stagesOn{"a,b"}, nil, stagesOn{"not", "asked"}, "a,b"},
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
