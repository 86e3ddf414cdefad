package main

import (
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/render"
)

// complain prints an error and, where one is known, what to try next.
func (a *app) complain(err error) {
	text, next := err.Error(), ""
	// A registry error already names the image, host and cause; its wrappers only repeat them.
	var o *origin.Error
	if errors.As(err, &o) {
		said := *o
		next, said.Next = o.Next, ""
		text = said.Error()
	}
	fmt.Fprintf(a.err, "muster: %s\n", render.Sanitize([]byte(text)))
	if next == "" {
		next = nextStep(err)
	}
	if next != "" {
		fmt.Fprintf(a.err, "try: %s\n", next)
	}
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
	code := exitCode(err)
	var c *coded
	if code == exitRunFailed && errors.As(err, &c) {
		code = exitCode(c.err) // the reason beneath says more than that muster failed
	}
	for _, e := range exitCodes {
		if e.code == code {
			return e.next
		}
	}
	return ""
}
