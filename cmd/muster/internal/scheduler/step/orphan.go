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

// A jobRecord is the path of the record that a Flux job's epilog removes, or empty. The shells inside a cancelled batch job can
// outlive its brokers and its epilog, and nothing else tells them that the job has ended.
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
