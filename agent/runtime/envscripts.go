package runtime

import (
	"fmt"
	"slices"
)

// WithEnvScripts returns c wrapped so that it first sources DIR/*.sh inside the container, if its environment has
// MUSTER_ENV_SCRIPTS=DIR. That is how Apptainer images define their environment. overrides are NAME=VALUE pairs that
// take precedence over the scripts.
func (c Command) WithEnvScripts(overrides []string) Command {
	if lookupEnv(c.Env, "MUSTER_ENV_SCRIPTS") == "" || len(c.Args) == 0 {
		return c
	}
	// The function hides the command's arguments from the scripts. The directory of the host's drivers is hidden as
	// well, because an image converted from Docker sets LD_LIBRARY_PATH only if it is empty.
	script := `_muster() { for _script in "$MUSTER_ENV_SCRIPTS"/*.sh; do [ ! -f "$_script" ] || . "$_script"; done; }
_drivers=$LD_LIBRARY_PATH; unset LD_LIBRARY_PATH
_muster </dev/null; set +eu; unset MUSTER_ENV_SCRIPTS
[ -z "$_drivers" ] || export LD_LIBRARY_PATH="$_drivers${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
`
	c.Env = slices.Clone(c.Env)
	for i, kv := range overrides { // passed in the environment, because other users can see arguments
		c.Env = append(c.Env, fmt.Sprintf("MUSTER_OVERRIDE_%d=%s", i, kv))
		script += fmt.Sprintf("command export \"$MUSTER_OVERRIDE_%[1]d\" 2>/dev/null; unset MUSTER_OVERRIDE_%[1]d\n", i)
	}
	// Apptainer evaluates the scripts with bash syntax, so bash is preferred.
	const chooseShell = `for sh in /bin/bash /bin/sh; do [ -x $sh ] && exec $sh -c "$0" muster "$@"; done`
	c.Args = slices.Concat([]string{"/bin/sh", "-c", chooseShell, script + `exec "$@"`}, c.Args)
	return c
}
