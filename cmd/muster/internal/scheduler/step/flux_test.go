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
		{"/sys/fA/fB/f8", "MUSTER_JOB=flux-fZ", "flux-fA", "fB.f8"},
		{"/single-4711/f8", "FLUX_ENCLOSING_ID=fA", "flux-fA", "f8"},
		{"/3.0/fA/f8", "MUSTER_JOB=slurm-3", "slurm-3", "fA.f8"},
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

func TestNestedBatchInheritsFromItsSubmitter(t *testing.T) {
	call, _ := hooktest.New(t)
	call.Environ = []string{"MUSTER_JOB=flux-fA", "MUSTER_IMAGE=outer"}
	for _, x := range []struct{ command, submitter, image, scope string }{
		{"broker", "MUSTER_JOB=flux-fA MUSTER_IMAGE=outer", "outer", ""},
		{"broker", "MUSTER_JOB=flux-fA MUSTER_IMAGE=inner", "inner", "f8"},
		{"broker", "MUSTER_JOB=flux-fA MUSTER_IMAGE=", "", "f8"},
		{"broker", "MUSTER_JOB=flux-fA", "outer", ""},
		{"broker", "", "outer", ""},
		{"broker", "MUSTER_JOB=flux-fZ MUSTER_IMAGE=other", "outer", ""},
		{"version", "MUSTER_JOB=flux-fA MUSTER_IMAGE=inner", "outer", ""},
	} {
		var shell fluxShell
		if err := json.Unmarshal([]byte(`{"tasks":[{"command":["flux","`+x.command+`"]}]}`), &shell.Spec); err != nil {
			t.Fatal(err)
		}
		var s step
		s.Environ, s.Number = strings.Fields(x.submitter), "f8"
		settings, err := New(call).inheritedSettings(&s, &shell.Spec)
		image := ""
		if len(settings) > 0 {
			image = settings[0].Value
		}
		if err != nil || image != x.image || s.NameScope != x.scope {
			t.Errorf("%+v: got %v in scope %q: %v", x, settings, s.NameScope, err)
		}
	}
}
