package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// errSourceChanged makes the image repeat a read.
var errSourceChanged = errors.New("the node's agent has failed or come back")

// leasedBlobs is the Source of a leased image.
type leasedBlobs struct{ l *Lease }

func (b leasedBlobs) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	if slices.Contains(b.l.donors, d) {
		return b.donorBlob(ctx, d, r)
	}
	t := b.l.current()
	t.onlyCopy = b.l.uncached
	if t.job == "" && b.l.onFileRead != nil {
		b.l.onFileRead(r.Len())
	}
	return t.read(ctx, func(ctx context.Context) (io.ReadCloser, error) {
		return b.source(t).Blob(ctx, d, r)
	})
}

// Reject implements fetch.Rejecter.
func (b leasedBlobs) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	if source, ok := b.source(b.l.current()).(fetch.Rejecter); ok {
		source.Reject(d, r, cause)
	}
}

// ReadWait implements Source. The waits from before a renewal belong to the stage that the lease had lost.
func (b leasedBlobs) ReadWait(q control.ReadWaitRequest) (isDelivered bool) {
	b.l.mu.Lock()
	stages := b.l.stages
	b.l.mu.Unlock()
	all := *q.Periods
	earlier := slices.DeleteFunc(slices.Clone(all), func(p control.WaitPeriod) bool { return p.End.After(stages.since) })
	if stages.earlier != "" && len(earlier) > 0 {
		isDelivered = AgentBlobs{Client: b.l.client, Job: stages.earlier}.ReadWait(control.ReadWaitRequest{Periods: &earlier})
		q.Periods = new(all[len(earlier):])
		if !isDelivered || len(earlier) == len(all) {
			return isDelivered
		}
	}
	return AgentBlobs{Client: b.l.client, Job: stages.latest}.ReadWait(q)
}

func (leasedBlobs) Temporary(err error) bool { return errors.Is(err, errSourceChanged) }

// agentLossDelay is how long AwaitAgentLoss waits for the agent to come back. It is longer than a restart takes, so that
// upgrading the agent does not make every process with a lease download its image.
const agentLossDelay = 15 * time.Second

// AwaitAgentLoss blocks until the lease has lost its agent and still has none after agentLossDelay. The caller then has to
// download the image's layers itself. AwaitAgentLoss returns an error if ctx ends first.
func (b leasedBlobs) AwaitAgentLoss(ctx context.Context) error {
	for {
		if t := b.l.current(); t.job != "" {
			// The error is ignored, because the following Sleep also fails once ctx has ended.
			_ = await.Chan(ctx, t.ctx.Done())
		}
		if err := await.Sleep(ctx, agentLossDelay); err != nil {
			return err
		}
		if b.l.current().job == "" {
			return nil
		}
	}
}

func (b leasedBlobs) source(t term) fetch.Origin {
	if t.job == "" {
		return b.l.direct
	}
	return AgentBlobs{Client: b.l.client, Job: t.job}
}

// A term is a period in which the layers come from one source.
type term struct {
	job string // at the agent; empty: there is none
	ctx context.Context
	end context.CancelCauseFunc
	// onlyCopy says that the reader caches nothing. A new term would lack what the agent has of files that have changed.
	onlyCopy bool
}

// codeIntegrity is the agent's exit code for a file that has changed.
const codeIntegrity = 6

// read opens a body that ends with the term.
func (t term) read(ctx context.Context, open func(context.Context) (io.ReadCloser, error)) (io.ReadCloser, error) {
	request, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(t.ctx, cancel)
	b := &termBody{term: t, caller: ctx, release: func() { stop(); cancel() }}
	var err error
	if b.body, err = open(request); err != nil {
		b.release()
		return nil, b.classify(err)
	}
	return b, nil
}

type termBody struct {
	term    term
	caller  context.Context
	body    io.ReadCloser
	release func()
}

func (b *termBody) Read(p []byte) (int, error) {
	n, err := b.body.Read(p)
	return n, b.classify(err)
}

func (b *termBody) Close() error {
	defer b.release()
	return b.body.Close()
}

// classify returns errSourceChanged for an error after which another source can be tried. A failure of the agent ends its
// term.
func (b *termBody) classify(err error) error {
	if err == nil || err == io.EOF || b.caller.Err() != nil {
		return err
	}
	if answer, ok := errors.AsType[*control.Error](err); ok && answer.Code == codeIntegrity && b.term.onlyCopy {
		return err
	}
	if b.term.job != "" {
		b.term.end(err)
	}
	if b.term.ctx.Err() != nil {
		return fmt.Errorf("%w: %v", errSourceChanged, err)
	}
	return err
}
