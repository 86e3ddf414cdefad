package runtimefiles

import (
	"encoding/json"
	"maps"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

const (
	runscriptPath = "/.singularity.d/runscript"
	shebang       = "#!/bin/sh\n"
	// Apptainer mounts the libraries of --nv in this directory.
	addLibraries = `export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/.singularity.d/libs"` + "\n"
)

// apptainerFiles returns the contents of /.singularity.d for a plain mount. Its scripts follow Docker's rules.
func apptainerFiles(c origin.Config) []tree.ExtraFile {
	return []tree.ExtraFile{
		{Path: "/.singularity.d/libs", Mode: 0o755, Dir: true},
		{Path: "/.singularity.d/env/10-docker2singularity.sh", Mode: 0o755, Content: exports(variables(c.Env))},
		// Apptainer applies --env after a script of this name.
		{Path: "/.singularity.d/env/99-base.sh", Mode: 0o755, Content: shebang + addLibraries},
		{Path: runscriptPath, Mode: 0o755, Content: shebang + execCommand(c)},
		{Path: "/.singularity.d/startscript", Mode: 0o755, Content: shebang},
		{Path: "/.singularity.d/labels.json", Mode: 0o644, Content: labels(c, nil)},
	}
}

// labels is never empty, because cwltool takes only a directory with labels for a container.
func labels(c origin.Config, overrides map[string]string) string {
	all := map[string]string{"org.label-schema.schema-version": "1.0", "org.label-schema.build-arch": c.Architecture}
	maps.Copy(all, c.Labels)
	maps.Copy(all, overrides)
	text, _ := json.MarshalIndent(all, "", "\t") // only strings
	return string(text)
}
