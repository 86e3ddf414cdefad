// Package credhelper measures credential helpers, so that reports do not take their time for the registry's.
package credhelper

import (
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/internal/stopwatch"
)

var (
	running   stopwatch.Stopwatch
	inherited atomic.Int64
)

// Begin notes that this process waits for a helper, until end is called.
func Begin() (end func()) {
	running.Start()
	return running.Stop
}

// Inherit sets the time that the same command has waited in the process that started this one.
func Inherit(d time.Duration) { inherited.Store(int64(d)) }

const notePrefix = "muster: the credential helper took "

// Note writes the time for Noted, if a helper has run.
func Note(w io.Writer) {
	if d := Elapsed(); d > 0 {
		fmt.Fprintf(w, "%s%v\n", notePrefix, d)
	}
}

// Noted returns the time in the output of a process that has looked up credentials.
func Noted(output string) time.Duration {
	_, rest, _ := strings.Cut(output, notePrefix)
	line, _, _ := strings.Cut(rest, "\n")
	d, _ := time.ParseDuration(line) // without a note, no helper has run
	return d
}

// Elapsed returns how long the command has waited for helpers. It means nothing in the agent, which runs hooks for many jobs.
func Elapsed() time.Duration { return time.Duration(inherited.Load()) + running.Elapsed() }
