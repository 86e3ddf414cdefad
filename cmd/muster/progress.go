package main

import (
	"io"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/render"
)

var (
	megabytes  = render.Bytes
	isTerminal = render.IsTerminal
	plain      = render.Sanitize
)

// notes is where progress and remarks go: standard error, or nowhere with --quiet.
func (a *app) notes() io.Writer {
	if a.quiet {
		return io.Discard
	}
	return a.err
}

func (a *app) showOpening(name string, snapshot func() image.Snapshot) (stop func()) {
	return render.Opening(a.notes(), name, snapshot)
}
