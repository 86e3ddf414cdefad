package swarm

import (
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
)

func TestAdmit(t *testing.T) {
	complete, announced := resolve.Request{Ready: control.Complete, Try: "a"}, resolve.Request{Announced: true}
	for name, tt := range map[string]struct {
		job  jobFacts
		q    resolve.Request
		from string
		want admission
	}{
		"the first request":             {jobFacts{}, complete, "", admitNew},
		"during staging":                {jobFacts{state: stateStaging}, complete, "", admitMerge},
		"after staging":                 {jobFacts{state: stateStaged, ready: control.Complete}, complete, "", admitMerge},
		"after data was lost":           {jobFacts{state: stateStaged, ready: control.Mounted}, complete, "", admitNew},
		"a mount after --no-mount":      {jobFacts{state: stateStaged, ready: control.Complete, onlyFetches: true}, complete, "", admitNew},
		"a mount during --no-mount":     {jobFacts{state: stateStaging, onlyFetches: true, isAwaited: true}, complete, "", admitLater},
		"--no-mount again":              {jobFacts{state: stateStaging, onlyFetches: true}, resolve.Request{NoMount: true}, "", admitMerge},
		"a late announcement":           {jobFacts{state: stateFailed, mounted: true}, announced, "", admitObserve},
		"an outside seed":               {jobFacts{state: stateFailed, owner: ownedByOutside}, complete, "peer", admitObserve},
		"a peer and a failed lease":     {jobFacts{state: stateFailed, owner: ownedByLease}, complete, "peer", admitObserve},
		"a user and a failed lease":     {jobFacts{state: stateFailed, owner: ownedByLease}, complete, "", admitNew},
		"the user brings credentials":   {jobFacts{state: stateStaging, needsCredentials: true}, complete, "", admitNew},
		"an announcement brings none":   {jobFacts{state: stateStaging, needsCredentials: true}, announced, "", admitMerge},
		"while a failure is cleaned up": {jobFacts{state: stateFailing}, complete, "", admitObserve},
		"the call that has failed":      {jobFacts{state: stateFailed, try: "a"}, complete, "peer", admitObserve},
		"a retry":                       {jobFacts{state: stateFailed, try: "b"}, complete, "peer", admitNew},
	} {
		if got := admit(tt.job, tt.q, tt.from); got != tt.want {
			t.Errorf("%s: %d, want %d", name, got, tt.want)
		}
	}
}

// The rows are those of "Cache size" in docs/admin/agent.md.
func TestMayYield(t *testing.T) {
	const day = 24 * time.Hour
	for name, tt := range map[string]struct {
		q    resolve.Request
		age  time.Duration
		next string
		want bool
	}{
		"a stage":                  {resolve.Request{Job: "muster-0123456789", StagedOn: "n"}, 0, "slurm-2", true},
		"a stage of release 0.3.0": {resolve.Request{Job: "muster-0123456789"}, day, "slurm-2", true},
		"a new stage of 0.3.0":     {resolve.Request{Job: "muster-0123456789"}, 0, "slurm-2", false},
		"a stage, to prestaging":   {resolve.Request{Job: "muster-0123456789", StagedOn: "n"}, day, prestageJob, false},
		"a new named stage":        {resolve.Request{Job: "mine", StagedOn: "n"}, time.Minute, "slurm-2", false},
		"an old named stage":       {resolve.Request{Job: "mine", StagedOn: "n"}, day, "slurm-2", true},
		"a named stage of a job":   {resolve.Request{Job: "mine", StagedOn: "n", Within: "slurm-1"}, 0, "slurm-2", true},
		"a site's prolog":          {resolve.Request{Job: "4711"}, day, "slurm-2", false},
		"a prolog":                 {resolve.Request{Job: "slurm-1", Here: true}, day, "slurm-1", false},
		"a lease":                  {resolve.Request{Job: "muster-0123456789", Here: true, Leased: true}, day, "slurm-2", false},
		"a step, to the next":      {resolve.Request{Job: "slurm-1", Here: true, ForStep: true}, 0, "slurm-1", true},
		"a step, to another job":   {resolve.Request{Job: "slurm-1", Here: true, ForStep: true}, day, "slurm-2", false},
	} {
		if got := mayYield(ownerOf(tt.q, ""), tt.q, tt.age, resolve.Request{Job: tt.next}); got != tt.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}

func TestNamedStageYieldsToASchedulersJob(t *testing.T) {
	q := resolve.Request{Job: "mine", StagedOn: "n"}
	for _, next := range []resolve.Request{{Job: "slurm-2", Here: true}, {Job: "slurm-2", Here: true, Leased: true}, {Job: "x", Within: "slurm-2"}} {
		if !mayYield(ownedByUser, q, 0, next) {
			t.Errorf("it keeps out %+v", next)
		}
	}
}
