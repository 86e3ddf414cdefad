// Package client opens a staged image in the process that serves it: a job's mount, the holder of a lease, or a member.
package client

import (
	"context"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
)

// A Source delivers the layers of an image that a swarm has staged.
type Source interface {
	fetch.Origin
	fetch.Rejecter
	// Temporary reports whether a read that has failed should be repeated.
	Temporary(error) bool
	// ReadWait adds to the total read wait time in the job's record. The request has Periods. It reports false if the agent is down or has not answered.
	ReadWait(control.ReadWaitRequest) (isDelivered bool)
}

// Open opens a staged image. The swarm has found its indexes, claims the ranges that it fetches, and lets read-ahead wait
// for its download.
func Open(ctx context.Context, img origin.Image, from Source, o image.Options) (*image.Image, error) {
	o.Repo, o.Unclaimed, o.PatientPrefetch, o.Temporary = nil, true, true, from.Temporary
	notifyCaller, waits := o.OnReadWait, &waitReporter{send: from.ReadWait}
	o.OnReadWait = func(added time.Duration) {
		waits.report(added)
		if notifyCaller != nil {
			notifyCaller(added)
		}
	}
	return image.OpenResolved(ctx, img, from, o)
}

// OpenOwn is Open for a command that runs on each node, where a path means that node's own file. A job's mounts, in
// contrast, all show the resolver's.
func OpenOwn(ctx context.Context, img origin.Image, from Source, o image.Options) (*image.Image, error) {
	if img.File != nil && img.File.Location.DiffersHere(ctx, img.Ref.File, nil) {
		return nil, fmt.Errorf("%s is another file on the node that has read it: %w", img.Ref.File, origin.ErrFileChanged)
	}
	return Open(ctx, img, from, o)
}
