package reports

import (
	"slices"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

func TestAUserSeesWhatALateNodeHasFetchedForTheirJob(t *testing.T) {
	mine, theirs := control.Record{ID: "slurm-1/a", Job: "slurm-1", UID: 2001}, control.Record{ID: "slurm-1/b", Job: "slurm-1", UID: 2002}
	events := []control.RecordsEvent{
		{Stages: []control.Record{mine, theirs}},
		{Hosts: []control.HostRecords{{Records: []control.Record{
			{ID: mine.ID, Image: "fetched for me"},
			{ID: theirs.ID, Image: "fetched for them"},
			{ID: mine.ID, Job: mine.Job, Image: "root's"},
			{ID: mine.ID, Job: mine.Job, UID: 2001, Image: "mine"},
		}}}},
	}
	err := keepOwn(events, 2001, "slurm-1")
	var got []string
	for _, r := range events[1].Hosts[0].Records {
		got = append(got, r.Image)
	}
	if err != nil || !slices.Equal(got, []string{"fetched for me", "mine"}) {
		t.Errorf("%q, %v", got, err)
	}
}
