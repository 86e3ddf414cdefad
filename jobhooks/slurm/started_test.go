package slurm_test

import (
	"testing"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func TestAwaitsProlog(t *testing.T) {
	const deferred, batch = "PrologFlags=Alloc,DeferBatch", "BatchFlag=1 BatchHost=n1 "
	for _, c := range []struct {
		record     slurm.Record
		node, conf string
		want       bool
	}{
		{batch + "Reason=None", "", "", true},
		{batch + "Reason=None", "n1", "", true},
		{batch + "Reason=None", "n2", "", false},
		{batch + "Reason=Prolog", "n2", "PrologFlags=Contain", false},
		{batch + "Reason=Prolog", "n2", deferred, true},
		{batch + "Reason=None", "n2", deferred, false}, // the controller has not reloaded
		{batch + "Reason=Prolog HetJobId=7", "n2", deferred, true},
		{batch + "Reason=Prolog HetJobId=6", "n1", deferred, false},
		{"BatchFlag=0 BatchHost=n1 Reason=Prolog", "n2", "PrologFlags=Alloc", true},
		{"BatchFlag=0 BatchHost=n1 Reason=None", "n1", "", false},
		{"", "n1", deferred, false}, // the controller did not respond
	} {
		if got := c.record.AwaitsProlog(jobhooks.Job{ID: "7", Here: c.node}, []byte(c.conf)); got != c.want {
			t.Errorf("%+v", c)
		}
	}
}
