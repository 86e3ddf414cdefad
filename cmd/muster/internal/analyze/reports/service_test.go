package reports

import (
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

func TestAUserSeesWhatALateNodeHasFetchedForTheirJob(t *testing.T) {
	mine, theirs := control.Record{ID: "slurm-1/a", Job: "slurm-1", UID: 2001}, control.Record{ID: "slurm-1/b", Job: "slurm-1", UID: 2002}
	for job, stages := range map[string][]control.Record{"slurm-1": {mine, theirs}, "": nil} { // a period has no stages
		events := []control.RecordsEvent{
			{Stages: stages},
			{Hosts: []control.HostRecords{{Records: []control.Record{
				{ID: mine.ID, Image: "fetched for me"},
				{ID: theirs.ID, Image: "fetched for them"},
				{ID: mine.ID, Job: mine.Job, Image: "root's"},
			}}}},
			{Hosts: []control.HostRecords{{Records: []control.Record{mine, theirs}}}},
		}
		err := keepOwn(events, 2001, job)
		if got := events[1].Hosts[0].Records; err != nil || len(got) != 1 || got[0].Image != "fetched for me" {
			t.Errorf("job %q: %+v, %v", job, got, err)
		}
	}
}
