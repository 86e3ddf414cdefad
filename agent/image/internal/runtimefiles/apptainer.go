package runtimefiles

import (
	"encoding/json"
	"maps"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// expandArguments makes a runscript treat each argument as a double-quoted shell word, as the runscripts of Apptainer's
// conversion do unless --no-eval is given.
const expandArguments = `if test -z "${SINGULARITY_NO_EVAL:-}"; then
	muster_words=
	for muster_word; do muster_words="$muster_words \"$muster_word\""; done
	eval "set -- $muster_words"
fi
`

// actions are the entry points that Singularity before 3.6 executes, and later versions fall back to.
var actions = []struct{ name, command string }{
	{"exec", `exec "$@"`},
	{"run", `exec /.singularity.d/runscript "$@"`},
	{"shell", `exec "${SINGULARITY_SHELL:-/bin/sh}" "$@"`},
	{"start", `exec /.singularity.d/startscript "$@"`},
	{"test", `! test -x /.singularity.d/test || exec /.singularity.d/test "$@"`},
}

const loadEnvironment = "#!/bin/sh\nfor muster_file in /.singularity.d/env/*.sh; do . \"$muster_file\"; done\n"

// ForSIF returns the files that make an image behave like Apptainer's conversion of it.
func ForSIF(c origin.Config) []tree.ExtraFile {
	if isConverted(c) {
		return nil
	}
	files := apptainerFiles(c, expandArguments)
	for i := range files {
		files[i].Replace = !files[i].Dir
	}
	// Mount points: without overlay or underlay support, Apptainer cannot create them.
	for _, dir := range []string{"/dev", "/etc", "/home", "/proc", "/root", "/sys", "/tmp", "/var/tmp"} {
		files = append(files, tree.ExtraFile{Path: dir, Mode: 0o755, Dir: true})
	}
	for _, a := range actions {
		script := ".singularity.d/actions/" + a.name
		files = append(files, tree.ExtraFile{Path: "/" + script, Mode: 0o755, Content: loadEnvironment + a.command + "\n"})
		if a.name != "start" {
			files = append(files, tree.ExtraFile{Path: "/." + a.name, Mode: 0o777, Link: script})
		}
	}
	return append(files,
		tree.ExtraFile{Path: "/etc/hosts", Mode: 0o644, Replace: true},
		tree.ExtraFile{Path: "/etc/resolv.conf", Mode: 0o644, Replace: true},
		// A definition file that bootstraps from the SIF appends its %environment here.
		tree.ExtraFile{Path: "/.singularity.d/env/90-environment.sh", Mode: 0o755, Content: "#!/bin/sh\n"},
		tree.ExtraFile{Path: "/environment", Mode: 0o777, Link: ".singularity.d/env/90-environment.sh"},
		tree.ExtraFile{Path: "/singularity", Mode: 0o777, Link: ".singularity.d/runscript"})
}

// apptainerFiles returns the contents of /.singularity.d. The runscript begins with prelude.
func apptainerFiles(c origin.Config, prelude string) []tree.ExtraFile {
	return []tree.ExtraFile{
		{Path: "/.singularity.d/libs", Mode: 0o755, Dir: true},
		{Path: "/.singularity.d/env/10-docker2singularity.sh", Mode: 0o755, Content: exports(variables(c.Env))},
		// Apptainer applies --env after a script of this name, and mounts the libraries of --nv in that directory.
		{Path: "/.singularity.d/env/99-base.sh", Mode: 0o755, Content: "#!/bin/sh\n" +
			`export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/.singularity.d/libs"` + "\n"},
		{Path: "/.singularity.d/runscript", Mode: 0o755, Content: "#!/bin/sh\n" + prelude + execCommand(c)},
		{Path: "/.singularity.d/startscript", Mode: 0o755, Content: "#!/bin/sh\n"},
		{Path: "/.singularity.d/labels.json", Mode: 0o644, Content: labels(c)},
	}
}

// labels is never empty, because cwltool takes only a directory with labels for a container.
func labels(c origin.Config) string {
	all := map[string]string{"org.label-schema.schema-version": "1.0", "org.label-schema.build-arch": c.Architecture}
	maps.Copy(all, c.Labels)
	text, _ := json.MarshalIndent(all, "", "\t") // only strings
	return string(text)
}
