package slurm_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/internal/scenarios"
)

// scenarios runs the list that Flux's tests run too.
func (c *cluster) scenarios() {
	scenarios.Site{
		Muster: binary + " --config " + c.Dir + "/here/agent.yaml",
		Push:   func(name, layout string) (string, error) { return c.Push(c.t.Context(), name, layout) },
		Shell: func(script string) (string, error) {
			r := c.Run(c.Users[0], "sh", "-c", script)
			if r.Code != 0 {
				return r.Err, fmt.Errorf("exit code %d", r.Code)
			}
			return r.Out, nil
		},
		IsIdle: func() bool {
			out, err := c.Slurm("squeue", "-h")
			return err == nil && strings.TrimSpace(out) == ""
		},
		CheckClean: func(t *testing.T) { (&cluster{c.Cluster, t}).clean() },
	}.Run(c.t.(*testing.T))
}
