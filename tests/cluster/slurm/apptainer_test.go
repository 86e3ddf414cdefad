package slurm_test

import (
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestStepIsApptainerExec runs one probe under "srun --image" and "srun apptainer exec", after each preparation of the batch script.
func TestStepIsApptainerExec(t *testing.T) {
	apptainer := tools.Dir(t, "apptainer") + "/bin/apptainer"
	if err := os.Chmod("/dev/fuse", 0o666); err != nil { // as on real nodes
		t.Fatal(err)
	}
	c := newCluster(t, slurm.Options{Nodes: 1})
	config := images.RunConfig{Env: []string{"PATH=/bin", "HOME=/app", "MODE=image"}, WorkingDir: "/app", Entrypoint: []string{"/missing"}}
	ref := c.pushConfigured("like-apptainer", config, []images.Entry{images.File("app/params", "image\n"), images.Dir("data")},
		"/bin/dash", "/bin/bash", "/bin/cat", "/bin/mkdir")
	c.script(fmt.Sprintf("%s --store-dir ~/store --origin-plain-http '*' pull %s app.sif", binary, ref), "echo mine >params")
	const probe = `bash -c 'echo "$PWD|$HOME|$PATH|${OWN-}|$MODE|$(umask)|$-"; cat params; test -t 0 && echo terminal
		for d in /app /srv/out /data; do mkdir -p $d/new 2>/dev/null && echo $d written || echo $d refused; done
		cat /missing 2>/dev/null | cat; echo went on'`
	for _, preparation := range []string{
		`export OWN='a "b" $c' MODE=host; umask 077`,
		`set -euo pipefail -f; export SHELLOPTS`,
		`export APPTAINERENV_MODE=mine APPTAINERENV_PREPEND_PATH=/first APPTAINER_BIND=$PWD:/data`,
	} {
		outputs := func(start string) []string {
			return c.script("export PROBE=~/probe; cat >$PROBE <<'END'", "#!/bin/bash", preparation, `srun "$@" `+probe+` || echo "exit $?"`, "END",
				"bash $PROBE "+start, `mkfifo keys; script -qec "bash $PROBE --pty `+start+`" /dev/null <>keys; rm keys`)
		}
		got, want := outputs("--image="+ref), outputs(apptainer+" -s exec app.sif")
		if !slices.Equal(got, want) || !slices.Contains(want, "mine") {
			t.Errorf("%s:\nmuster    %q\nApptainer %q", preparation, got, want)
		}
	}
}
