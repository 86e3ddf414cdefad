package step

import (
	"os"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
	"github.com/muster-hpc/muster/jobhooks"
)

func TestOnlyAFatalExceptionStopsAFluxStep(t *testing.T) {
	call, _ := hooktest.New(t)
	bin := t.TempDir()
	t.Setenv("PATH", bin)
	if err := os.WriteFile(bin+"/flux", []byte("#!/bin/sh\n[ \"$*\" = 'job info f8 eventlog' ] && echo \"$EVENT\"\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	for event, want := range map[string]bool{
		`{"name":"start"}`: false,
		`{"name":"exception","context":{"type":"note","severity":7}}`:   false,
		`{"name":"exception","context":{"type":"cancel","severity":0}}`: true,
	} {
		t.Setenv("EVENT", event)
		if got := New(call).hasStopped(t.Context(), jobhooks.Job{Scheduler: "flux", ID: "fA"}, "f8"); got != want {
			t.Errorf("%s: %v", event, got)
		}
	}
}
