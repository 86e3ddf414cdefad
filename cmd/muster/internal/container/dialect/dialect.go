// Package dialect turns a user's options, an image's configuration, the site's settings and the caller's environment
// into a runtime.Spec. There is one function for each set of conventions:
//
//	Docker     muster run: isolated from the host, with the image's environment and working directory
//	Apptainer  muster exec, run --entry and run of a SIF: the caller's home, working directory and environment
//	Job        a Slurm or Flux step: the same, for tasks that the scheduler starts
//	Pyxis      a step in pyxis's spelling: the image's working directory, and enroot's hooks
//
// They are pure: none reads a file, the environment of the process or the clock. testdata has their results.
package dialect

import (
	"slices"
	"strings"
)

func nameOf(variable string) string {
	name, _, _ := strings.Cut(variable, "=")
	return name
}

// without returns env without the named variables.
func without(env []string, names ...string) []string {
	return slices.DeleteFunc(slices.Clone(env), func(kv string) bool { return slices.Contains(names, nameOf(kv)) })
}

// entrypoint returns nil for [""], with which a Dockerfile removes the entrypoint of its base image.
func entrypoint(words []string) []string {
	if slices.Equal(words, []string{""}) {
		return nil
	}
	return words
}
