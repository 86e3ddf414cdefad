package step

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"time"
)

// recordPoll is how often a waiting step looks for its job's record.
const recordPoll = 250 * time.Millisecond

// A jobRecord is the path of a Flux job's record, or empty. The epilog removes the record. Flux shells inside a cancelled batch job can
// outlive the job's brokers and epilog, and the missing record is their only sign that the job has ended.
type jobRecord string

// isGone reports whether the epilog has run.
func (path jobRecord) isGone() bool {
	if path == "" {
		return false
	}
	_, err := os.Stat(string(path))
	return errors.Is(err, fs.ErrNotExist)
}

// watch calls abandon when the epilog has run.
func (path jobRecord) watch(ctx context.Context, abandon context.CancelCauseFunc) {
	for !path.isGone() {
		select {
		case <-time.After(recordPoll):
		case <-ctx.Done():
			return
		}
	}
	abandon(errAbandoned)
}
