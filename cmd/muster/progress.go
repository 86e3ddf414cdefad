package main

import (
	"io"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
)

var megabytes = render.Bytes

// notes is where progress and remarks go: standard error, or nowhere with --quiet.
func (a *app) notes() io.Writer {
	if a.quiet {
		return io.Discard
	}
	return a.err
}
