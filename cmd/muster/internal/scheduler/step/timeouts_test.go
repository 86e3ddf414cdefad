package step

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// TestDefaultTimeoutsAgree compares the default settings with each other, and with those that setup gives to Slurm.
func TestDefaultTimeoutsAgree(t *testing.T) {
	c := config.Default()
	var conf []byte
	for _, k := range (slurm.Site{}).Keys() {
		conf = fmt.Appendf(conf, "%s=%s\n", k.Name, k.Value)
	}
	agentDefault := func(field, after string) time.Duration { // the setting's own is 0, and its help says what that means
		f, _ := reflect.TypeOf(c.Origin).FieldByName(field)
		_, text, _ := strings.Cut(f.Tag.Get("help"), after)
		text, _, _ = strings.Cut(text, " ")
		d, err := time.ParseDuration(text)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	resolve, fetch := agentDefault("ResolvePatience", "0: "), agentDefault("Patience", ", or ")
	prolog := slurm.ResolveDeadline(c.Hooks.Deadline, conf)
	var queued time.Duration
	for retry := range c.Hooks.Retries {
		queued += slurm.Backoff(retry + 1)
	}
	const fluxBarrier = 30 * time.Minute // exec.barrier-timeout
	for _, x := range []struct {
		why          string
		short, limit time.Duration
	}{
		{"a prolog outlasts two resolvers", 2 * resolve, prolog},
		{"Slurm's timeout lets a prolog call silence an outage", jobhooks.ResolveTimeout, prolog},
		{"a prolog has time left to requeue", prolog + job.TasksTimeout + queue.ScontrolTimeout, slurm.Timeout(conf, "Prolog") * 9 / 10},
		{"a prolog waits for an agent that restarts", job.AgentRestartTimeout, c.Hooks.Deadline},
		{"a step makes several attempts", 3 * (3*resolve + fetch + job.OutagePause), slurm.Patience(c.Hooks.Patience)},
		{"a step requeues its job before srun gives up", slurm.Patience(c.Hooks.Patience) + job.TasksTimeout + queue.ScontrolTimeout, slurm.LaunchTimeout},
		{"a step gives up before Flux's other shells do", c.Hooks.Patience, fluxBarrier},
		{"the retries outlast an outage of half an hour", 30 * time.Minute, queued},
	} {
		if x.short > x.limit {
			t.Errorf("%s: %v exceeds %v", x.why, x.short, x.limit)
		}
	}
}
