package runtimefiles

import (
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
)

// runscriptMarker is the line by which Apptainer and Singularity recognize the runscript of a converted image. They
// interpret such a script themselves, so the image needs no shell, and no shell drops variables with unusual names.
const runscriptMarker = `eval "set ${SINGULARITY_OCI_RUN}"`

// runscript executes ENTRYPOINT with the script's arguments, or else with CMD. Unless --no-eval is given, each argument
// is evaluated as a double-quoted shell word.
func runscript(c origin.Config) string {
	if slices.Equal(c.Entrypoint, []string{""}) {
		c.Entrypoint = nil
	}
	forEval := func(args []string) string { return quote(join(args, doubleQuote), `"'"`) }
	literal := func(arg string) string { return quote(arg, `"'"`) }
	return fmt.Sprintf(`OCI_ENTRYPOINT=%s
OCI_CMD=%s
if test -n "${SINGULARITY_NO_EVAL:-}"; then
	test $# -ne 0 || set -- %s
	exec %s "$@"
fi
muster_words=
for muster_word in "$@"; do muster_words="$muster_words \"$muster_word\""; done
test $# -ne 0 || muster_words="$OCI_CMD"
SINGULARITY_OCI_RUN="$OCI_ENTRYPOINT $muster_words"
%s
exec "$@"
`, forEval(c.Entrypoint), forEval(c.Cmd), join(c.Cmd, literal), join(c.Entrypoint, literal), runscriptMarker)
}

func join(args []string, quote func(string) string) string {
	quoted := make([]string, len(args))
	for i, arg := range args {
		quoted[i] = quote(arg)
	}
	return strings.Join(quoted, " ")
}

// imageEnvironment sets ENV by Apptainer's rules: except for PATH, a variable keeps its first value that is not empty.
// The lines have the form that readers of "inspect --environment" expect, unless a value needs escapes, on which the
// versions of Apptainer's shell disagree.
func imageEnvironment(env []string) string {
	var b strings.Builder
	for _, kv := range env {
		name, value, hasValue := strings.Cut(kv, "=")
		switch {
		case !shellName.MatchString(name):
		case strings.ContainsAny(value, "\\\"$`"):
			b.WriteString(variable{name, value}.export())
		case name == "PATH" && hasValue:
			b.WriteString("export PATH=" + doubleQuote(value) + "\n")
		default:
			b.WriteString("export " + name + `="${` + name + ":-" + doubleQuote(value) + "}\"\n")
		}
	}
	return b.String()
}

// setPrompt names the program that runs the container.
const setPrompt = `case ${APPTAINER_CONTAINER:-} in
'') export PS1="${PS1:-Singularity> }" ;;
*) export PS1="${PS1:-Apptainer> }" ;;
esac
`

// extendPath applies APPTAINERENV_PREPEND_PATH, APPTAINERENV_APPEND_PATH and APPTAINERENV_PATH.
const extendPath = `PATH="${SING_USER_DEFINED_PREPEND_PATH:+$SING_USER_DEFINED_PREPEND_PATH:}$PATH"
export PATH="${SING_USER_DEFINED_PATH:-$PATH${SING_USER_DEFINED_APPEND_PATH:+:$SING_USER_DEFINED_APPEND_PATH}}"
unset SING_USER_DEFINED_PATH SING_USER_DEFINED_APPEND_PATH SING_USER_DEFINED_PREPEND_PATH
`

// selectApp sets up the SCIF application of --app.
const selectApp = `if test -n "${SINGULARITY_APPNAME:-}"; then
	export SCIF_APPS=/scif/apps SCIF_APPROOT="/scif/apps/$SINGULARITY_APPNAME"
	test -d "$SCIF_APPROOT" || { echo "The image has no application $SINGULARITY_APPNAME"; exit 1; }
	export PATH="$SCIF_APPROOT:$SCIF_APPS/singularity:$PATH"
	test ! -d "$SCIF_APPROOT/bin" || export PATH="$SCIF_APPROOT/bin:$PATH"
	test ! -d "$SCIF_APPROOT/lib" || export LD_LIBRARY_PATH="$SCIF_APPROOT/lib:${LD_LIBRARY_PATH:-}"
	for muster_app_file in "$SCIF_APPROOT/scif/env/01-base.sh" "$SCIF_APPROOT/scif/env/90-environment.sh"; do
		test ! -f "$muster_app_file" || . "$muster_app_file"
	done
fi
`

// actions are the entry points that Singularity before 3.6 executes, and later versions fall back to.
var actions = []struct{ name, command string }{
	{"exec", `exec "$@"`},
	{"run", `exec /.singularity.d/runscript "$@"`},
	{"shell", `exec "${SINGULARITY_SHELL:-/bin/sh}" "$@"`},
	{"start", `exec /.singularity.d/startscript "$@"`},
	{"test", `! test -x /.singularity.d/test || exec /.singularity.d/test "$@"; echo 'The image has no test script.'`},
}

const loadEnvironment = "for muster_file in /.singularity.d/env/*.sh; do . \"$muster_file\"; done\n"
