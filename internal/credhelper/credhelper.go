// Package credhelper measures credential helpers, so that reports do not take their time for the registry's.
package credhelper

import "github.com/muster-hpc/muster/internal/stopwatch"

// Running measures the time during which this process waits for a credential helper.
var Running stopwatch.Stopwatch
