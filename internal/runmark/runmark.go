// Package runmark defines the suffixes by which a report's run_id tells the cost model what the fixed columns of events cannot.
package runmark

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

const (
	// NoIndex marks a mount that has waited for the whole download.
	NoIndex = "+no-index"
	// Whole marks a start whose reads have waited for the whole download, at a rate that was not shown to be the registry's.
	Whole = "+whole"
	// Lazy marks a start that has not waited for the whole download. OriginRate may follow.
	Lazy = "+lazy"
	// FromPeers marks a run that took much of the image from the nodes of other jobs.
	FromPeers = "+from-peers"
	// Disrupted marks a run that has waited through an outage or failed attempts.
	Disrupted = "+disrupted"

	originRate = "+origin="
	timeLayout = "20060102T150405.000"
)

// Began marks when a run began. It precedes the other marks.
func Began(t time.Time) string { return "@" + t.UTC().Format(timeLayout) }

// BeganOf returns the argument of a run's Began, to the millisecond. It reports false if the run has no such mark.
func BeganOf(run string) (time.Time, bool) {
	text, _, _ := strings.Cut(run[strings.LastIndexByte(run, '@')+1:], "+")
	t, err := time.Parse(timeLayout, text)
	return t, err == nil
}

// OriginRate marks a run in which the registry was measured to send so many bytes per second: a lazy start whose reads have waited for
// it, or a plain pull whose download was timed apart from its unpacking.
func OriginRate(rate float64) string { return fmt.Sprintf("%s%.0f", originRate, rate) }

// WithoutOriginRate removes the mark of OriginRate.
func WithoutOriginRate(run string) string {
	run, _, _ = strings.Cut(run, originRate)
	return run
}

// OriginRateOf returns the argument of a run's OriginRate, or 0.
func OriginRateOf(run string) float64 {
	_, digits, _ := strings.Cut(run, originRate)
	rate, err := strconv.ParseUint(digits, 10, 50)
	if err != nil {
		return 0
	}
	return float64(rate)
}
