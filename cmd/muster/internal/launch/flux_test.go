package launch

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/flux"
)

func TestFluxJobIsNamedAfterItsBatch(t *testing.T) {
	for environ, want := range map[string]string{
		"FLUX_JOB_ID=f8": "flux-f8",
		"FLUX_JOB_ID=ƒ8 FLUX_JOB_ID_PATH=/ƒA/ƒB/ƒ8": "flux-fA",
		"FLUX_JOB_ID=f8 FLUX_JOB_ID_PATH=/fA/f9":    "flux-f8",
		"FLUX_ENCLOSING_ID=ƒA":                      "flux-fA",
		"FLUX_ENCLOSING_ID=fA SLURM_JOB_ID=3":       "slurm-3",
	} {
		if got := Environment(strings.Fields(environ)).jobName(); got != want {
			t.Errorf("%s: got %s, want %s", environ, got, want)
		}
	}
}

func TestFluxPathMayBeginWithTheNameOfTheTopInstance(t *testing.T) {
	for _, root := range []string{"", "/sys", "/test-4711", "/single-4711", "/slurm.pmix.3.0", "/3.0", "/4711"} {
		for path, want := range map[string]string{"/ƒ8": "f8", "/ƒA/ƒ8": "fA f8", "/fA/fB/f8": "fA fB f8", "/fA/f9": "f8", "": "f8"} {
			if got := strings.Join(FluxAncestry(7, root+path), " "); got != want {
				t.Errorf("%s: got %s, want %s", root+path, got, want)
			}
		}
	}
}

func FuzzFluxAncestry(f *testing.F) {
	for _, path := range []string{"", "/", "/ƒA/f8", "/../f8", "/fA//f8", "/sys/fA/f8"} {
		f.Add(uint64(7), path)
	}
	f.Fuzz(func(t *testing.T, job uint64, path string) {
		ids := FluxAncestry(flux.ID(job), path)
		if ids[len(ids)-1] != flux.ID(job).String() || strings.ContainsAny(strings.Join(ids, ""), "/.") {
			t.Errorf("got %q", ids)
		}
	})
}
