package resolve

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// SpecRPC is peer.Spec with time for the resolver to work. Its handler starts the job and calls Resolution.Respond.
var SpecRPC = peer.Question[Request, []byte]{
	Name: peer.Spec.Name, MaxAsk: peer.Spec.MaxAsk, MaxAnswer: peer.Spec.MaxAnswer, Timeout: fileTimeout,
}

// How long a resolver may take before the next one is asked. Resolving an archive includes reading all of it.
const (
	registryTimeout = 2 * time.Minute
	fileTimeout     = 15 * time.Minute
)

// These mark a response that holds an error instead of a spec, so that all nodes report the same cause and exit code.
const (
	finalPrefix  = "final "  // the registry would give other resolvers the same answer
	failedPrefix = "failed " // another resolver might succeed
)

// A Resolution obtains the Plan of one job.
type Resolution struct {
	// OnFailover, if set before Run, is told the best explanation so far whenever a resolver has failed.
	OnFailover func(cause error)
	// OriginWait runs while this node queries the image's origin. It may be replaced before Run.
	OriginWait *stopwatch.Stopwatch

	r       *Resolver
	job     string
	offered chan []byte
	gaveUp  chan struct{} // closed when this node has failed as a resolver
	failure error         // why; set before that

	done chan struct{} // closed when plan or err is set
	plan *Plan
	err  error

	mu          await.Mutex
	remembered  Generated // the generated blobs that an earlier agent saved; see Remember
	regenerated Generated
}

// Begin returns an unfinished Resolution.
func (r *Resolver) Begin(job string) *Resolution {
	return &Resolution{
		OriginWait: new(stopwatch.Stopwatch),
		r:          r, job: job, offered: make(chan []byte, 1), gaveUp: make(chan struct{}), done: make(chan struct{}),
	}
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
	err := x.run(ctx, q, use)
	x.r.recordFailure(q, err)
	return err
}

func (x *Resolution) run(ctx context.Context, q Request, use func(*Plan, Generated) error) error {
	accept := func(res result, err error) error {
		if err != nil {
			return err
		}
		p, err := x.r.NewPlan(x.job, res.encoded)
		if err != nil {
			return err
		}
		p.NotLazy, p.Offline, p.OriginBytes, p.confirmed = res.notLazy, res.offline, res.originBytes, res.confirmed
		p.LayerWait, p.Fallback, p.PeerBytes, p.OriginRequests = res.layerWait, res.fallback, res.peerBytes, res.originRequests
		if n := p.LargestUnindexed(); n >= 0 && len(p.Nodes) > len(q.Hosts) { // only an outside seed knows the details
			p.NotLazy = fmt.Sprintf("layer %s has no index", p.Spec.Blobs[n].Digest)
		}
		if p.NotLazy == "" && x.r.TrustsSelf {
			p.NotLazy = "index.trust is self"
		}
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
	node, resolvers := x.r.Node, x.r.resolvers(q.specJob(), q)
	err := accept(x.askRelays(ctx, q, resolvers))
	if err == nil || errors.As(err, new(finalError)) {
		return named(q, err)
	}
	var cause error // the first that explains more than a node's silence
	var isolation string
	otherPlanner, unreachable := false, 0
	for _, name := range resolvers {
		res, err := x.ask(ctx, q, name)
		answered := err == nil || name == node.Name || errors.As(err, new(*control.Error))
		switch {
		case name == node.Name:
			res.fallback = cmp.Or(res.fallback, isolation)
		case node.IsUnreachable(name, err):
			isolation, unreachable = node.CannotReach(name), unreachable+1
		}
		if err = accept(res, err); err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if errors.As(err, new(finalError)) || name == node.Name && x.r.final(err) != nil {
			return named(q, err)
		}
		if name == node.Name && !await.Closed(x.gaveUp) {
			x.failure = named(q, err)
			close(x.gaveUp) // the next resolver may be waiting for this one
		}
		// A resolver that reaches a failing registry outranks one without a route, whose error lets commands start a cached version.
		mayHaveRoute := outage.IsNoRoute(cause) && x.r.isOutage(err)
		isBetter := !x.r.isOutage(cause) || mayHaveRoute
		isExplanation := answered || errors.Is(err, peer.ErrDenied)
		if isExplanation && isBetter {
			cause = err
		}
		if cause != nil && x.OnFailover != nil {
			x.OnFailover(named(q, cause))
		}
		otherPlanner = otherPlanner || errors.Is(err, planner.ErrVersion)
		node.Log.Warn("failing over to the next resolver", "job", x.job, "host", name, "cause", err)
	}
	if otherPlanner {
		node.Log.Warn("the resolvers use another planner version; planning locally", "job", x.job)
		return named(q, accept(x.resolveOrDelegate(ctx, q)))
	}
	if unreachable == len(resolvers) && !x.reachesOthers(ctx, q, resolvers) {
		node.Log.Warn("no other node of the job can be reached; planning locally", "job", x.job)
		res, err := x.resolveOrDelegate(ctx, q)
		res.fallback = cmp.Or(res.fallback, isolation)
		return named(q, accept(res, err))
	}
	if cause == nil {
		cause = control.Errorf(control.CodeUnreachable, "none of the nodes %s could ask the registry; try again, or ask the administrator "+
			"to check their agents", strings.Join(resolvers, ", "))
	}
	return named(q, cause)
}

// reachesOthers reports whether one of the job's next nodes responds. If so, no firewall is in the way, and the resolvers are overloaded
// or restarting. A large job must then wait for them, or all its nodes would query the registry.
func (x *Resolution) reachesOthers(ctx context.Context, q Request, resolvers []string) bool {
	node, names := x.r.Node, q.Names()
	self := slices.Index(names, node.Name)
	others := slices.DeleteFunc(slices.Concat(names[self+1:], names[:max(self, 0)]), func(name string) bool { return slices.Contains(resolvers, name) })
	others = others[:min(len(others), len(resolvers))]
	responses := cluster.FanOut(others, len(resolvers), func(name string) bool { return node.Responds(ctx, q.host(name), node.Timeout) })
	return slices.Contains(responses, true)
}

// named makes an error begin with the request's image, once. It returns nil for nil.
func named(q Request, err error) error {
	if err == nil {
		return nil
	}
	err = origin.Explain(q.Image, err)
	if strings.HasPrefix(err.Error(), "image ") {
		return err
	}
	if strings.HasPrefix(err.Error(), q.Image) { // a registry error from an older agent
		return fmt.Errorf("image %w", err)
	}
	return fmt.Errorf("image %s: %w", q.Image, err)
}

// ask gets the spec from one node, or from an offer that arrives meanwhile.
func (x *Resolution) ask(ctx context.Context, q Request, name string) (result, error) {
	node := x.r.Node
	if node.Health.Is(name, cluster.Quarantined) {
		return result{}, fmt.Errorf("node %s is in quarantine", name)
	}
	if name == node.Name {
		return x.resolveOrDelegate(ctx, q)
	}
	timeout := registryTimeout
	if ref, _ := origin.ParseReference(q.Image); ref.IsFile() {
		timeout = fileTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var response []byte
	answered := make(chan error, 1)
	go func() {
		answered <- panics.Catch(func() (err error) {
			response, err = cluster.Ask(ctx, node, q.host(name), SpecRPC, q)
			return err
		})
	}()
	select {
	case b := <-x.offered:
		return result{encoded: b, offered: true}, nil
	case err := <-answered:
		var e control.Error
		if text, ok := bytes.CutPrefix(response, []byte(finalPrefix)); ok && json.Unmarshal(text, &e) == nil {
			err = finalError{&e}
		} else if text, ok := bytes.CutPrefix(response, []byte(failedPrefix)); ok && json.Unmarshal(text, &e) == nil {
			err = &e
		}
		return result{encoded: response}, err
	}
}

// A finalError is one after which no other resolver is asked.
type finalError struct{ error }

func (e finalError) Unwrap() error { return e.error }

// code returns the exit code of an error of this node or another.
func (r *Resolver) code(err error) int {
	if e, ok := errors.AsType[*control.Error](err); ok {
		return e.Code
	}
	return r.ExitCode(err)
}

func (r *Resolver) isOutage(err error) bool {
	return err != nil && r.code(err) == control.CodeUnreachable
}

// final encodes a permanent error. It returns nil if a retry or another resolver might succeed.
func (r *Resolver) final(err error) []byte {
	permanent := []int{control.CodeUsage, control.CodeNotFound, control.CodeUnauthorized, control.CodeUnsupported}
	if slices.Contains(permanent, r.code(err)) || errors.Is(err, origin.ErrFileChanged) || errors.As(err, new(finalError)) {
		return r.encode(finalPrefix, err)
	}
	return nil
}

// Refusal is a seed's response to a SpecRPC for an image that its settings exclude.
func (r *Resolver) Refusal(cause error) []byte {
	return r.encode(finalPrefix, control.Errorf(control.CodeUnauthorized, "%v on the seed %s: %v", control.ErrRefused, r.Node.Name, cause))
}

func (r *Resolver) encode(prefix string, err error) []byte {
	e := control.Error{Text: err.Error(), Code: r.code(err)}
	b, _ := json.Marshal(e) // a string and an int
	return append([]byte(prefix), b...)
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
		return x.r.encode(failedPrefix, x.failure), nil
	}
	if x.err == nil {
		return x.plan.Encoded, nil
	}
	if b := x.r.final(x.err); b != nil {
		return b, nil
	}
	return x.r.encode(failedPrefix, x.err), nil
}

// Remember stores generated blobs that were saved before the agent restarted, so that Regenerate need not rebuild them.
func (x *Resolution) Remember(blobs [][]byte) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.remembered = Generated{}
	for _, b := range blobs {
		x.remembered[ztoc.DigestOf(b)] = b
	}
}

// Regenerate rebuilds a generated blob that was lost with its resolver. It returns nil if the inputs have changed.
func (x *Resolution) Regenerate(ctx context.Context, q Request, d ztoc.Digest) ([]byte, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if b := x.remembered[d]; b != nil {
		return b, nil
	}
	if x.regenerated[d] == nil {
		q.Condition, q.OwnCopy = control.LeaseCondition{}, "" // The lease has already been granted.
		res, err := x.r.resolve(ctx, q, new(stopwatch.Stopwatch))
		if err != nil {
			return nil, err
		}
		x.regenerated = res.generated
	}
	return x.regenerated[d], nil
}
