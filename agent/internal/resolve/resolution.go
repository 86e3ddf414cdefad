package resolve

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// SpecRPC is peer.Spec with time for the resolver to work. Its handler starts the job and calls Resolution.Respond.
var SpecRPC = peer.Question[Request, []byte]{
	Name: peer.Spec.Name, MaxAsk: peer.Spec.MaxAsk, MaxAnswer: peer.Spec.MaxAnswer, Timeout: fileTimeout,
}

// How long a resolver may take before the next one is asked. Resolving a file includes reading all of it.
const (
	registryTimeout = 2 * time.Minute
	fileTimeout     = 15 * time.Minute
)

// finalPrefix marks a response that holds a permanent error instead of a spec, so that all nodes report the same.
const finalPrefix = "final "

// A Resolution obtains the Plan of one job.
type Resolution struct {
	r       *Resolver
	job     string
	offered chan []byte
	gaveUp  chan struct{} // closed when this node has failed as a resolver

	done chan struct{} // closed when plan or err is set
	plan *Plan
	err  error

	mu          sync.Mutex
	regenerated Generated
}

// Begin returns an unfinished Resolution.
func (r *Resolver) Begin(job string) *Resolution {
	return &Resolution{r: r, job: job, offered: make(chan []byte, 1), gaveUp: make(chan struct{}), done: make(chan struct{})}
}

// Offer supplies a trusted spec, which Run takes instead of waiting for a resolver.
func (x *Resolution) Offer(encoded []byte) {
	select {
	case x.offered <- encoded:
	default:
	}
}

// Run tries this node's relays and the job's resolvers in turn until use accepts a plan. After an error, call Run again or Fail.
func (x *Resolution) Run(ctx context.Context, q Request, use func(*Plan, Generated) error) error {
	accept := func(res result, err error) error {
		if err != nil {
			return err
		}
		p, err := x.r.NewPlan(x.job, res.encoded)
		if err != nil {
			return err
		}
		p.NotLazy, p.FileBytes, p.confirmed = res.notLazy, res.fileBytes, res.confirmed
		if res.token != nil {
			p.Token = res.token
		}
		if err = use(p, res.generated); err == nil {
			x.plan = p
			close(x.done)
		}
		return err
	}
	if len(x.offered) > 0 {
		return accept(result{encoded: <-x.offered}, nil)
	}
	var errs error
	node, resolvers := x.r.Node, x.r.resolvers(x.job, q)
	if err := accept(x.askRelays(ctx, q, resolvers)); err == nil {
		return nil
	} else if errors.As(err, new(finalError)) {
		errs, resolvers = err, nil
	}
	for _, name := range resolvers {
		err := accept(x.ask(ctx, q, name))
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		errs = errors.Join(errs, err)
		if errors.As(err, new(finalError)) || name == node.Name && x.r.final(err) != nil {
			break // the registry would give other resolvers the same answer
		}
		if name == node.Name && !await.Closed(x.gaveUp) {
			close(x.gaveUp) // the next resolver may be waiting for this one
		}
		node.Log.Warn("failing over to the next resolver", "job", x.job, "host", name, "cause", err)
	}
	if errors.Is(errs, planner.ErrVersion) {
		node.Log.Warn("the resolvers use another planner version; planning locally", "job", x.job, "cause", errs)
		err := accept(x.r.resolve(ctx, q))
		if err == nil {
			return nil
		}
		errs = errors.Join(errs, err)
	}
	if strings.HasPrefix(errs.Error(), q.Image) { // as registry errors do
		return fmt.Errorf("image %w", errs)
	}
	return fmt.Errorf("image %s: %w", q.Image, errs)
}

// ask gets the spec from one node, or from an offer that arrives meanwhile.
func (x *Resolution) ask(ctx context.Context, q Request, name string) (result, error) {
	node := x.r.Node
	if node.Health.Is(name, cluster.Quarantined) {
		return result{}, fmt.Errorf("node %s is in quarantine", name)
	}
	if name == node.Name {
		return x.r.resolve(ctx, q)
	}
	timeout := registryTimeout
	if q.File() != "" {
		timeout = fileTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var response []byte
	answered := make(chan error, 1)
	go func() {
		var err error
		response, err = cluster.Ask(ctx, node, q.host(name), SpecRPC, q)
		answered <- err
	}()
	select {
	case b := <-x.offered:
		return result{encoded: b, offered: true}, nil
	case err := <-answered:
		var e control.Error
		if text, ok := bytes.CutPrefix(response, []byte(finalPrefix)); ok && json.Unmarshal(text, &e) == nil {
			err = finalError{&e}
		}
		return result{encoded: response}, err
	}
}

// A finalError is a permanent error that another resolver reported.
type finalError struct{ error }

func (e finalError) Unwrap() error { return e.error }

// final encodes a permanent error. It returns nil if a retry or another resolver might succeed.
func (r *Resolver) final(err error) []byte {
	e, ok := errors.AsType[*control.Error](err)
	if !ok {
		e = &control.Error{Text: err.Error(), Code: r.ExitCode(err)}
		if cause, ok := errors.AsType[*origin.Error](err); ok {
			e.Text = cause.Error()
		}
	}
	permanent := []int{control.CodeUsage, control.CodeNotFound, control.CodeUnauthorized, control.CodeUnsupported}
	if slices.Contains(permanent, e.Code) || errors.Is(err, origin.ErrFileChanged) {
		b, _ := json.Marshal(e) // a string and an int
		return append([]byte(finalPrefix), b...)
	}
	return nil
}

// Fail ends a Resolution that has no plan.
func (x *Resolution) Fail(err error) {
	x.err = err
	close(x.done)
}

// Wait blocks until there is a plan or an error.
func (x *Resolution) Wait(ctx context.Context) error {
	if err := await.Chan(ctx, x.done); err != nil {
		return err
	}
	return x.err
}

// Plan returns the plan, or nil while there is none.
func (x *Resolution) Plan() *Plan {
	if !await.Closed(x.done) {
		return nil
	}
	return x.plan
}

// GaveUp reports whether this node has failed as a resolver and the Resolution is still unfinished.
func (x *Resolution) GaveUp() bool { return await.Closed(x.gaveUp) && !await.Closed(x.done) }

// Respond answers a SpecRPC.
func (x *Resolution) Respond(ctx context.Context) ([]byte, error) {
	select {
	case <-x.done:
	case <-x.gaveUp:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	if x.GaveUp() { // do not wait: the caller may be the next resolver
		return nil, fmt.Errorf("%w: node %s cannot resolve the image", peer.ErrNotHere, x.r.Node.Name)
	}
	if x.err == nil {
		return x.plan.Encoded, nil
	}
	if b := x.r.final(x.err); b != nil {
		return b, nil
	}
	return nil, x.err
}

// Regenerate rebuilds a generated blob that was lost with its resolver. It returns nil if the inputs have changed.
func (x *Resolution) Regenerate(ctx context.Context, q Request, d ztoc.Digest) ([]byte, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.regenerated[d] == nil {
		res, err := x.r.resolve(ctx, q)
		if err != nil {
			return nil, err
		}
		x.regenerated = res.generated
	}
	return x.regenerated[d], nil
}
