package controller

import (
	"os"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
)

func TestWatcherRejectsOnlyPendingJobs(t *testing.T) {
	for eventlog, want := range map[string]bool{
		`echo '{"name":"submit"}'`:                          true,
		`echo '{"name":"submit"}'; echo '{"name":"alloc"}'`: false,
		"exit 1": false,
	} {
		dir := t.TempDir()
		t.Setenv("PATH", dir)
		script := "#!/bin/sh\ncase $2 in raise) echo >" + dir + "/raised ;; info) " + eventlog + " ;; esac\n"
		if err := os.WriteFile(dir+"/flux", []byte(script), 0o755); err != nil {
			t.Fatal(err)
		}
		r, log := hooktest.New(t)
		New(r).fluxEvent(t.Context(), []byte(`{"jobid":7,"jobspec":{"attributes":{"system":{"muster":{"image":"a","newer":"1"}}}}}`), nil)
		if raised := hook.ReadOr(dir+"/raised") != nil; raised != want {
			t.Errorf("%s: raised: %v; %s", eventlog, raised, log)
		}
	}
}
