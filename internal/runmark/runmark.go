// Package runmark defines the suffixes by which a report's run_id tells the cost model what the fixed columns of events cannot.
package runmark

import (
	"fmt"
	"strconv"
	"strings"
)

const (
	// NoIndex marks a mount that has waited for the whole download.
	NoIndex = "+no-index"
	// Lazy marks a start that has not waited for the whole download. OriginRate may follow.
	Lazy = "+lazy"
	// FromPeers marks a run that took much of the image from the nodes of other jobs.
	FromPeers = "+from-peers"
	// Disrupted marks a run that has waited through an outage or failed attempts.
	Disrupted = "+disrupted"

	originRate = "+origin="
)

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
