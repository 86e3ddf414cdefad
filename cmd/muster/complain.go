package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/internal/errtext"
)

// complain prints an error and, where one is known, what to try next.
func (a *app) complain(err error) {
	cause, remedy := explain(err)
	fmt.Fprintf(a.err, "muster: %s\n", render.Sanitize([]byte(cause)))
	if remedy != "" {
		fmt.Fprintf(a.err, "try: %s\n", render.Sanitize([]byte(remedy)))
	}
}

func (a *app) warn(text string) { fmt.Fprintf(a.err, "muster: %s\n", render.Sanitize([]byte(text))) }

// explain returns an error's cause and one remedy: its own, or else the usual one for its exit code.
func explain(err error) (cause, remedy string) {
	usual := nextStep(err)
	if o, ok := errors.AsType[*origin.Error](err); ok { // its wrappers only repeat the image and the request
		cause, remedy = o.Summary()
		if o.Image != "" {
			cause = o.Image + ": " + cause
		}
		return cause, cmp.Or(remedy, usual)
	}
	if cause, remedy := errtext.Split(err.Error()); remedy != "" && usual != "" {
		return cause, remedy
	}
	return err.Error(), usual
}

// A plainWriter sanitizes text on its way to a terminal.
type plainWriter struct{ to io.Writer }

func (w plainWriter) Write(b []byte) (int, error) {
	_, err := w.to.Write(render.Sanitize(b))
	return len(b), err
}

// nextStep is what usually helps against errors of this kind.
func nextStep(err error) string {
	if errors.Is(err, image.ErrNotLazy) || errors.Is(err, control.ErrRefused) {
		return "" // it says so itself
	}
	if errors.Is(err, unix.ENOSPC) && !errors.Is(err, store.ErrNoSpace) {
		return "free space on that file system, or choose another path"
	}
	code := exitCode(err)
	var c *coded
	if code == exitRunFailed && errors.As(err, &c) {
		code = exitCode(c.err) // the reason beneath says more than that muster failed
	}
	if next, ok := agentRemedies[code]; ok && errors.As(err, new(*control.Error)) {
		return next
	}
	for _, e := range exitCodes {
		if e.code == code {
			return e.next
		}
	}
	return ""
}

// agentRemedies replace the usual ones for errors of an agent, which the caller's flags and files do not affect.
var agentRemedies = map[int]string{
	exitUnreachable: "try again later",
	exitIntegrity:   "try again, and tell an administrator if the error persists",
	exitNoSpace:     "ask an administrator to make room in the node's cache",
}
