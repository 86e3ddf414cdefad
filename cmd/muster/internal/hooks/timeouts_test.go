package hooks

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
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
		{"a prolog has time left to requeue", prolog + tasksTimeout + scontrolTimeout, slurm.Timeout(conf, "Prolog") * 9 / 10},
		{"a prolog waits for an agent that restarts", agentRestartTimeout, c.Hooks.Deadline},
		{"a step makes several attempts", 3 * (3*resolve + fetch + outagePause), slurm.Patience(c.Hooks.Patience)},
		{"a step requeues its job before srun gives up", slurm.Patience(c.Hooks.Patience) + tasksTimeout + scontrolTimeout, slurm.LaunchTimeout},
		{"a step gives up before Flux's other shells do", c.Hooks.Patience, fluxBarrier},
		{"the retries outlast an outage of half an hour", 30 * time.Minute, queued},
	} {
		if x.short > x.limit {
			t.Errorf("%s: %v exceeds %v", x.why, x.short, x.limit)
		}
	}
}

func TestProgressLines(t *testing.T) {
	var got []string
	p := progressLines{tell: func(text string) { got = append(got, text) }}
	for _, h := range []control.HostState{
		{Phase: "resolve"},
		{Phase: "fetch", Total: 317e6, Present: 12e6},
		{Phase: "fetch", Total: 317e6, Present: 316.9e6},
		{Phase: "fetch", Total: 317e6, Present: 317e6},
		{Phase: control.PhaseDone},
	} {
		for range 3 {
			p.since = time.Time{}
			p.update(h)
		}
	}
	want := []string{"waiting for the registry", "fetching, 12 of 317 MB", "fetching, 316 of 317 MB", "fetched; indexing and verifying the layers"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q\nwant %q", got, want)
	}
}
