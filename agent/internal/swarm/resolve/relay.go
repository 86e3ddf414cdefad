package resolve

import (
	"context"
	"errors"
	"slices"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

// relayFanOut is how many nodes ask one node for a job's spec.
const relayFanOut = 16

// relays lists the nodes that self asks before the resolvers, nearest first. Small jobs have none.
//
// The other nodes form a tree in the order of their names, so waits cannot form a cycle. Its root is the first backup
// resolver: if the resolver dies, either the backup has the spec or nobody has, and the job still gets a single plan.
func relays(self string, names, resolvers []string) (path []string) {
	names = slices.DeleteFunc(names, func(name string) bool { return slices.Contains(resolvers, name) })
	if rank := slices.Index(resolvers, self); len(names) <= relayFanOut || rank == 0 || rank == 1 {
		return nil
	}
	slices.Sort(names)
	for at := slices.Index(names, self); at >= relayFanOut; {
		at = at/relayFanOut - 1
		path = append(path, names[at])
	}
	if len(resolvers) > 1 {
		path = append(path, resolvers[1])
	}
	return path
}

// askRelays returns a spec, a finalError, or another error if the resolvers have to be asked.
func (x *Resolution) askRelays(ctx context.Context, q Request, resolvers []string) (res result, err error) {
	node, err := x.r.Node, peer.ErrNotHere
	if q.Delegation != "" { // the job's nodes are waiting for this one
		return res, err
	}
	for _, name := range relays(node.Name, q.Names(), resolvers) {
		call, cancel := context.WithCancel(ctx)
		go func() { // a relay may wait long for the resolver, but must not hang itself
			defer cancel()
			for alive := true; alive; {
				alive = await.Sleep(call, node.Timeout) == nil && node.Responds(call, q.host(name), node.Timeout)
			}
		}()
		res, err = x.ask(call, q, name)
		hung := call.Err() != nil
		cancel()
		switch {
		case err == nil && (res.offered || slices.Contains(resolvers, name)):
			return res, nil
		case err == nil:
			spec, err := planner.DecodeJobSpec(res.encoded)
			if err == nil {
				err = x.r.CheckSigner(spec, q)
			}
			return res, err
		case ctx.Err() != nil, errors.As(err, new(finalError)):
			return res, err
		}
		node.Log.Info("cannot get the job spec from a relay", "job", x.job, "host", name, "cause", err)
		if !hung && node.Responds(ctx, q.host(name), node.Timeout) {
			break // it has tried the rest of the path itself
		}
	}
	return res, err
}
