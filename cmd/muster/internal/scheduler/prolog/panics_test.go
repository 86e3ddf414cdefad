package prolog

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
)

func TestPanicCostsOnlyItsHook(t *testing.T) {
	r, _ := hooktest.New(t)
	r.Client = nil // every call to the agent panics
	r.Agent.Socket, r.Hooks.Deadline = t.TempDir()+"/agent.sock", time.Minute
	socket, conf := hook.Socket(r.Agent.Socket), t.TempDir()+"/slurm.conf"
	r.ConfigFile = conf
	ctx, cancel := context.WithCancel(t.Context())
	served := hook.InBackground(func() bool { (&Server{Call: *r}).Serve(ctx); return true })
	defer func() { cancel(); <-served }()
	for _, settings := range []string{"", "PrologEpilogTimeout=120\n"} {
		if err := os.WriteFile(conf, []byte(settings), 0o644); err != nil {
			t.Fatal(err)
		}
		var err error
		for range 500 { // until it listens
			err = hook.CallServer(socket, time.Minute, "muster", "--config", conf, "hook", "slurm", "prolog", "",
				"SLURM_CONF="+conf, "SLURM_JOB_ID=3", fmt.Sprint("SLURM_JOB_UID=", os.Getuid()), "SLURM_JOB_GID=1", "SLURM_NODELIST=n1",
				"SLURMD_NODENAME=n1", "SPANK_MUSTER_IMAGE=/a.sif", "SPANK_MUSTER_OPTIONS=image-mount=/model:/m")
			if err == nil {
				break
			}
			time.Sleep(20 * time.Millisecond)
		}
		if err != nil {
			t.Errorf("%q: %v", settings, err)
		}
	}
}
