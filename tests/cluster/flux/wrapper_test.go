package flux

import (
	"testing"

	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestApptainerJobWithoutAgents has the tasks of a plain Flux job share one pull.
func TestApptainerJobWithoutAgents(t *testing.T) {
	in := newInstanceOf(t, 4)
	setUp := `PATH=$PATH:` + tools.Dir(t, "apptainer") + `/bin; eval "$(muster activate)"; export APPTAINER_NOHTTPS=1; `
	in.Origin.ResetLog()
	in.lines(setUp + `MUSTER_STORE_DIR=$HOME/store singularity pull --disable-cache app.sif docker://$I`)
	oneCopy := in.Origin.Bytes(registry.Match{Kind: registry.Blob})
	in.Origin.ResetLog()
	in.lines(setUp+`MUSTER_STORE_DIR=/run/scratch/store flux run -N4 -n8 singularity exec docker://$I python3 -c 'import numpy' && echo ran`, "ran")
	sent := in.Origin.Bytes(registry.Match{Kind: registry.Blob})
	t.Logf("the registry sent %d bytes, and one copy has %d", sent, oneCopy)
	if sent < oneCopy || float64(sent) > 1.1*float64(oneCopy) {
		t.Fail()
	}
}
