package step

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
)

func TestFluxStepBelongsToTheJobThatItsSchedulerNames(t *testing.T) {
	call, _ := hooktest.New(t)
	call.Hooks.Jobs = t.TempDir()
	if err := os.WriteFile(call.Hooks.Jobs+"/slurm-3.user", []byte(`{"image":"a"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct{ path, brokers, job, number string }{
		{"/f8", "MUSTER_JOB=flux-fZ", "flux-f8", ""},
		{"/fA/fB/f8", "MUSTER_JOB=flux-fZ", "flux-fA", "fB.f8"},
		{"/f8", "FLUX_ENCLOSING_ID=fA", "flux-fA", "f8"},
		{"/f8", "SLURM_JOB_ID=3", "slurm-3", "f8"},
		{"/f8", "SLURM_JOB_ID=4 MUSTER_JOB=slurm-3", "flux-f8", ""},
		{"/fA/f8", "MUSTER_JOB=slurm-3", "slurm-3", "fA.f8"},
	} {
		var shell fluxShell
		var s step
		call.Environ = strings.Fields(x.brokers)
		err := json.Unmarshal([]byte(`{"jobid":7,"R":{"execution":{"nodelist":["a"]}},
			"jobspec":{"attributes":{"system":{"environment":{"FLUX_JOB_ID_PATH":"`+x.path+`"}}}}}`), &shell)
		if err == nil {
			err = New(call).placeFluxStep(t.Context(), &s, &shell)
		}
		if err != nil || s.Stage() != x.job || s.Number != x.number {
			t.Errorf("%+v: got step %q of %s: %v", x, s.Number, s.Stage(), err)
		}
	}
}
