package e2e

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/tools"
)

// The image's only shell is dash. Its application is laid out by hand, because %apprun needs a privileged build.
const appsDefinition = `Bootstrap: scratch
%setup
	cp -L --parents /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') "$APPTAINER_ROOTFS"
	cd "$APPTAINER_ROOTFS"
	mkdir -p etc scif/apps/one/scif/env
	echo 'export SOURCED=yes' > etc/tool.sh
	cd scif/apps/one/scif
	echo 'export TOOL=one' > env/90-environment.sh
	printf '#!/bin/sh\necho app "$TOOL"\n' > runscript
	chmod 755 runscript
%environment
	source /etc/tool.sh
	export FIXED=image CONVERTED="${CONVERTED:-image}"
%runscript
	echo main "$TOOL"
`

// TestRunSIFLikeApptainer runs one SIF with both programs, and compares their output and the files that they leave.
func TestRunSIFLikeApptainer(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and Apptainer")
	}
	images := tempDir(t, 0)
	sif := images + "/app.sif"
	if err := os.WriteFile(images+"/app.def", []byte(appsDefinition), 0o644); err != nil {
		t.Fatal(err)
	}
	tools.Apptainer(t, "build", sif, images+"/app.def")
	const probe = `echo "$PWD|$HOME|$PATH|$LD_LIBRARY_PATH|$OWN|$FIXED|$CONVERTED|$SOURCED|$TOOL|$APPTAINER_NAME|` +
		`$SINGULARITY_CONTAINER|$SINGULARITY_APPNAME|$APPTAINERENV_FIXED|$(umask)"; echo 1 >result; echo 2 >"$HOME/result"
		[ ! -d /data ] || echo 3 >/data/result`
	h, work, data := newHost(t, somebody), tempDir(t, somebody), tempDir(t, somebody)
	h.useTool("apptainer")
	outcome := func(env string, args ...string) string {
		t.Helper()
		cmd := h.command()
		cmd.Path, cmd.Args = "/bin/sh", slices.Concat([]string{"sh", "-c", `umask "${MASK-027}"; exec "$@"`, "sh"}, args)
		cmd.Dir, cmd.Env = work, append(cmd.Env, strings.Fields(env)...)
		r := h.finish(cmd)
		if r.code != 0 {
			t.Fatalf("%q: exit code %d: %s", args, r.code, r.stderr)
		}
		for _, dir := range []string{work, h.dir, data} {
			text, err := os.ReadFile(dir + "/result")
			if err != nil && !errors.Is(err, os.ErrNotExist) {
				t.Fatal(err)
			}
			r.stdout += "[" + string(text) + "]"
			_ = os.Remove(dir + "/result")
		}
		return r.stdout
	}
	for _, c := range []struct{ verb, flags, env string }{
		{"run", "", ""},
		{"run", "--app one", ""},
		{"run", "", "APPTAINER_APPNAME=one"},
		{"exec", "", "MASK=000 OWN=host FIXED=host CONVERTED=host LD_LIBRARY_PATH=/host"},
		{"exec", "--app one --env OWN=flag", "APPTAINERENV_OWN=a APPTAINERENV_FIXED=b SINGULARITYENV_CONVERTED=c"},
		{"exec", "", "APPTAINERENV_PREPEND_PATH=/first APPTAINERENV_APPEND_PATH=/last APPTAINER_BIND=" + data + ":/data"},
		{"exec", "--bind " + images + "," + data + ":/data", "APPTAINERENV_PATH=/only APPTAINERENV_LD_LIBRARY_PATH=/mine"},
	} {
		args := append(strings.Fields(c.flags), sif)
		if c.verb == "exec" {
			args = append(args, "/bin/sh", "-c", probe)
		}
		want := outcome(c.env, append([]string{"apptainer", c.verb, "--home", h.dir}, args...)...) // nobody has none
		if got := outcome(c.env, append([]string{binary, "run"}, args...)...); got != want {
			t.Errorf("%+v:\nmuster    %q\nApptainer %q", c, got, want)
		}
	}

	for _, w := range whoRuns {
		h, work := newHost(t, w.user), tempDir(t, w.user)
		cmd := h.command("run", sif, "sh", "-c", probe)
		cmd.Dir = work
		r := h.finish(cmd)
		for _, dir := range []string{work, h.dir} {
			if _, err := os.Stat(dir + "/result"); err != nil || r.code != 0 {
				t.Errorf("%s: %v, %+v", w.name, err, r)
			}
		}
	}
}
