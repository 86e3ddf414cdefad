package client

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/ztoc"
)

// AgentBlobs is a Source that reads a job's layers through the agent.
type AgentBlobs struct {
	Client     *control.Client
	Image, Job string
}

func (a AgentBlobs) read(d ztoc.Digest, r ztoc.Range) control.ReadRequest {
	return control.ReadRequest{Job: a.Job, Image: a.Image, Blob: ztoc.BlobRef{Digest: d}, Range: r}
}

// Blob implements fetch.Origin.
func (a AgentBlobs) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	q := a.read(d, r)
	q.Ahead = fetch.Priority(ctx) == ztoc.Prefetch
	return a.Client.Read(ctx, q)
}

// Reject implements fetch.Rejecter.
func (a AgentBlobs) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	q := a.read(d, r)
	q.Wrong = cause.Error()
	_ = a.Client.Reject(ctx, q)
}

// ReadWait implements Source.
func (a AgentBlobs) ReadWait(q control.ReadWaitRequest) (isDelivered bool) {
	q.Job = a.Job
	return reportWait(a.Client, q)
}

// Temporary is true if there was no answer at all: the agent may be restarting.
func (AgentBlobs) Temporary(err error) bool {
	return !errors.As(err, new(*control.Error)) && !errors.Is(err, control.ErrRefused)
}
