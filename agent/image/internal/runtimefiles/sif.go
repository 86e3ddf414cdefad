package runtimefiles

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// ForSIF returns the files that make an image behave like Apptainer's conversion of it. A SIF or a sandbox gets none.
func ForSIF(img origin.Image) []tree.ExtraFile {
	c := img.ConfigFile
	if slices.Contains(c.Env, "MUSTER_ENV_SCRIPTS=/.singularity.d/env") {
		return nil
	}
	script := func(name, text string) tree.ExtraFile {
		return tree.ExtraFile{Path: "/.singularity.d/" + name, Mode: 0o755, Content: shebang + text, Replace: true}
	}
	run := script("runscript", runscript(c))
	run.Replace = !slices.Contains(slices.Concat(c.Entrypoint, c.Cmd), runscriptPath) // it would execute itself forever
	bootstrap, from := source(img.Ref)
	var files []tree.ExtraFile
	// Mount points: without overlay or underlay support, Apptainer cannot create them.
	for _, dir := range []string{"/.singularity.d/libs", "/dev", "/etc", "/home", "/proc", "/root", "/sys", "/tmp", "/var/tmp"} {
		files = append(files, tree.ExtraFile{Path: dir, Mode: 0o755, Dir: true})
	}
	for _, a := range actions {
		files = append(files, script("actions/"+a.name, loadEnvironment+a.command+"\n"))
		if a.name != "start" {
			files = append(files, tree.ExtraFile{Path: "/." + a.name, Mode: 0o777, Link: ".singularity.d/actions/" + a.name})
		}
	}
	return append(files, []tree.ExtraFile{
		run,
		script("startscript", ""),
		script("env/01-base.sh", ""),
		script("env/10-docker2singularity.sh", imageEnvironment(c.Env)),
		script("env/90-environment.sh", ""), // a definition file that bootstraps from the SIF appends its %environment here
		script("env/94-appsbase.sh", ""),
		script("env/95-apps.sh", selectApp),
		script("env/99-base.sh", addLibraries+setPrompt),
		script("env/99-runtimevars.sh", extendPath),
		{Path: "/.singularity.d/Singularity", Mode: 0o644, Replace: true, Content: fmt.Sprintf("bootstrap: %s\nfrom: %s\n\n", bootstrap, from)},
		{Path: "/.singularity.d/labels.json", Mode: 0o644, Replace: true, Content: labels(c, buildLabels(img))},
		{Path: "/etc/hosts", Mode: 0o644, Replace: true},
		{Path: "/etc/resolv.conf", Mode: 0o644, Replace: true},
		{Path: "/environment", Mode: 0o777, Link: ".singularity.d/env/90-environment.sh"},
		{Path: "/singularity", Mode: 0o777, Link: ".singularity.d/runscript"},
	}...)
}

// source names an image as the header of a definition file does. Docker Hub's images get their short names.
func source(ref origin.Reference) (bootstrap, from string) {
	from = ref.String()
	switch {
	case ref.Layout != "" || ref.Archive != "":
		bootstrap, from, _ = strings.Cut(from, ":")
		return bootstrap, from
	case ref.IsFile():
		return "localimage", from
	}
	return "docker", strings.TrimPrefix(strings.TrimPrefix(from, "docker.io/library/"), "docker.io/")
}

// buildLabels returns the labels that a conversion adds. There is no date, because these files are part of a cache key.
func buildLabels(img origin.Image) map[string]string {
	const schema, base = "org.label-schema.", "org.opencontainers.image.base."
	bootstrap, from := source(img.Ref)
	added := map[string]string{
		schema + "schema-version":                      "1.0",
		schema + "build-arch":                          img.ConfigFile.Architecture,
		schema + "usage.singularity.deffile.bootstrap": bootstrap,
		schema + "usage.singularity.deffile.from":      from,
	}
	// Apptainer adds these from 1.5 on. Earlier versions keep the image's own.
	if own := img.ConfigFile.Labels; bootstrap == "docker" && own[base+"name"]+own[base+"digest"] == "" {
		digest := cmp.Or(img.IndexDigest, img.Digest)
		if len(img.Above) > 0 {
			digest = ztoc.DigestOf(img.Above[0])
		}
		added[base+"name"], added[base+"digest"] = img.Ref.String(), string(digest)
	}
	return added
}
