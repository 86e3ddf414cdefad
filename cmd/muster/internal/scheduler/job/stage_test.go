package job

import (
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
)

func TestOptionalMountDoesNotWaitForAnAgent(t *testing.T) {
	client, err := control.Dial(t.TempDir() + "/none.sock")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	attempts := 0
	a := Stager{
		Client: client, SharedDir: true,
		ExitCode: func(error) int { attempts++; return jobhooks.CodeNoAgent },
	}
	o := a.Stage(t.Context(), jobhooks.Job{Scheduler: "slurm", ID: "1", Image: "/model"}, nil, time.Minute, nil)
	if o.Code != jobhooks.CodeNoAgent || attempts != 1 {
		t.Errorf("%d attempts: %+v", attempts, o)
	}
}
