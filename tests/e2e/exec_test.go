package e2e

import (
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

// jobRoutes are the command lines that give a program its caller's environment. $IMAGE and app.sif are the same image.
var jobRoutes = []string{"exec $IMAGE", "exec app.sif", "run --entry --entrypoint= $IMAGE", "run app.sif"}

// newJobHost returns a user with an image whose entrypoint, working directory and home directory would each mislead a job.
func newJobHost(t *testing.T, name string) *host {
	entries, err := images.Programs("/bin/sh", "/bin/bash", "/bin/cat", "/bin/id", "/bin/mkdir", "/bin/ls", "/bin/truncate")
	if err != nil {
		t.Fatal(err)
	}
	ref := made(t, name, images.Image{
		Config: images.RunConfig{
			Env: []string{"PATH=/bin", "HOME=/app", "MODE=image"}, WorkingDir: "/app", Entrypoint: []string{"/missing"}, User: "4321",
		},
		Layers: []images.Blob{images.Layer(append(entries, images.File("app/params", "image\n"), images.Dir("data"),
			images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\n"), images.File("etc/group", "root:x:0:\n"))...)},
	})
	h := newHost(t, somebody)
	h.env = []string{"IMAGE=" + ref, "MUSTER=" + binary}
	h.must("pull", ref, h.dir+"/app.sif")
	return h
}

// TestExecIsApptainerExec runs every probe after every preparation of the caller's shell.
func TestExecIsApptainerExec(t *testing.T) {
	t.Parallel()
	h := newJobHost(t, "exec")
	h.useTool("apptainer")
	preparations := []string{
		`export OWN='a "b" $c' MODE=host CUDA_VISIBLE_DEVICES=1 LD_LIBRARY_PATH=/host; umask 077`,
		`set -euo pipefail -f; shopt -s nullglob; export SHELLOPTS BASHOPTS`,
		`export APPTAINERENV_MODE=mine SINGULARITYENV_OWN=1 APPTAINERENV_PREPEND_PATH=/first APPTAINER_BIND=$PWD:/data`,
		`export APPTAINER_CLEANENV=1 OWN=secret`,
	}
	probes := []string{
		`echo "$PWD|$HOME|$PATH|${OWN-}|$MODE|${CUDA_VISIBLE_DEVICES-}|$(umask)|$(id -u)|$-"; shopt -p nullglob || :`,
		`cat params; echo result >out; echo home >~/out; ls /data`,
		`for d in /app /srv/out /data; do mkdir -p $d/new 2>/dev/null && echo written || echo refused; done`,
		`ls -d /dev/fuse; cat /missing 2>/dev/null | cat; echo went on`,
	}
	outcome := func(preparation, run string) string {
		return h.program("bash", "-c", `cd; mkdir work; cd work; ln -s ../app.sif; echo mine >params
			(`+preparation+`; `+run+` bash -c "$0"); echo "exit $?"; cat out ../out; ls; cd; rm -r work out`, strings.Join(probes, "\n")).stdout
	}
	for _, preparation := range preparations {
		want := outcome(preparation, `apptainer -s exec --home "$HOME" app.sif`)
		if !strings.Contains(want, "mine\n") {
			t.Fatalf("%s: Apptainer prints %q", preparation, want)
		}
		for _, route := range jobRoutes {
			if got := outcome(preparation, "$MUSTER "+route); got != want {
				t.Errorf("%s; muster %s:\nmuster    %q\nApptainer %q", preparation, route, got, want)
			}
		}
	}
}

func TestJobRoutesGetTheSitesMountsAndRefuseWhatTheyCannotHide(t *testing.T) {
	t.Parallel()
	h := newJobHost(t, "exec-site")
	h.executable("site/file", "site\n")
	env := h.env
	for _, route := range jobRoutes {
		start := func(variable string) result {
			h.env = slices.Concat(env, []string{variable})
			return h.program("sh", "-c", "cd; exec $MUSTER "+route+" cat /data/file")
		}
		if r := start("MUSTER_ENTRY_BINDS=" + h.dir + "/site:/data"); r.stdout != "site\n" || r.stderr != "" {
			t.Errorf("%s: %+v", route, r)
		}
		start("APPTAINER_CONTAINALL=1").expectFailure(t, 125, "APPTAINER_CONTAINALL")
	}
	h.program("bash", "-c", `$MUSTER --config <(echo 'pull: never') exec $IMAGE id`).expectFailure(t, 125, "pipe")
	h.muster("exec", h.dir+"/app.sif").expectFailure(t, 125, "COMMAND")
}
