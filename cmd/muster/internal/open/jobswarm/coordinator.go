package jobswarm

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

// An arrival is a node that waits for its roster.
type arrival struct {
	registration
	from, to netip.Addr      // of its connection
	waiting  context.Context // ends when the node disconnects
	answer   chan []byte
}

// coordinate answers registrations, if this node is a coordinator, until all nodes have come or stop is called.
func (r *rendezvous) coordinate() (stop func()) {
	i := slices.IndexFunc(r.coordinators, func(c coordinator) bool { return c.node == r.self })
	if i < 0 {
		return func() {}
	}
	listener, err := net.Listen("tcp", fmt.Sprint(":", r.coordinators[i].port))
	if err != nil { // the next coordinator takes over
		return func() {}
	}
	ctx, cancel := context.WithCancel(context.Background())
	arrivals := make(chan arrival)
	var wg sync.WaitGroup
	wg.Go(func() {
		defer cancel()
		defer listener.Close()
		r.runRounds(ctx, arrivals)
	})
	wg.Go(func() {
		for {
			conn, err := listener.Accept()
			if err == nil {
				wg.Go(func() { r.serve(ctx, conn, arrivals) })
			} else if await.Sleep(ctx, maxRedial) != nil {
				return
			}
		}
	})
	return func() { cancel(); wg.Wait() }
}

func (r *rendezvous) serve(ctx context.Context, conn net.Conn, arrivals chan<- arrival) {
	defer conn.Close()
	waiting, left := context.WithCancel(ctx)
	defer left()
	ip := func(a net.Addr) netip.Addr { return a.(*net.TCPAddr).AddrPort().Addr().Unmap() }
	a := arrival{from: ip(conn.RemoteAddr()), to: ip(conn.LocalAddr()), waiting: waiting, answer: make(chan []byte, 1)}
	_ = conn.SetDeadline(time.Now().Add(maxRound + 2*peerWait))
	context.AfterFunc(waiting, func() { _ = conn.SetReadDeadline(time.Now()) })
	if r.decode(conn, 1, &a.registration) != nil || a.Port == 0 {
		return
	}
	go func() {
		defer left()
		_, _ = conn.Read(make([]byte, 1))
	}()
	select {
	case arrivals <- a:
		_, _ = conn.Write(<-a.answer)
	case <-ctx.Done():
	}
}

// runRounds gives the nodes that arrive together one roster. Those that come later form another round.
func (r *rendezvous) runRounds(ctx context.Context, arrivals <-chan arrival) {
	seen := map[int]bool{}
	for len(seen) < len(r.nodes) && ctx.Err() == nil {
		round := r.collect(ctx, arrivals, seen)
		var answer []byte
		if ctx.Err() == nil {
			answer = r.encode(rosterOf(round))
		}
		for _, a := range round {
			a.answer <- answer
		}
	}
}

// collect returns the arrivals of one round, and adds them to seen.
func (r *rendezvous) collect(ctx context.Context, arrivals <-chan arrival, seen map[int]bool) (round []arrival) {
	var began time.Time
	var end <-chan time.Time
	for len(seen) < len(r.nodes) {
		select {
		case a := <-arrivals:
			if len(round) == 0 {
				began = time.Now()
			}
			round, seen[a.Node] = append(round, a), true
			elapsed := time.Since(began)
			end = time.After(min(max(peerWait-elapsed, arrivalGap), maxRound-elapsed))
		case <-end:
			return round
		case <-ctx.Done():
			return round
		}
	}
	return round
}

// rosterOf lists the nodes that still wait: on their fabric if all are on the same, and otherwise where they came from.
func rosterOf(round []arrival) roster {
	round = slices.DeleteFunc(slices.Clone(round), func(a arrival) bool { return a.waiting.Err() != nil })
	fast := !slices.ContainsFunc(round, func(a arrival) bool { return !a.Fabric.Addr.IsValid() || a.Fabric.Subnet != round[0].Fabric.Subnet })
	remote := slices.IndexFunc(round, func(a arrival) bool { return !a.from.IsLoopback() })
	members := roster{Addrs: map[int]netip.AddrPort{}}
	for _, a := range round {
		ip := a.from
		if fast {
			ip = a.Fabric.Addr
		} else if ip.IsLoopback() && remote >= 0 { // the coordinator itself
			ip = round[remote].to
		}
		members.Addrs[a.Node] = netip.AddrPortFrom(ip, a.Port)
		members.Slow = members.Slow || a.Fabric.Exists && !fast
		if a.HasLayers && len(members.Holders) < maxHolders {
			members.Holders = append(members.Holders, a.Node)
		}
		if a.HasPart && len(members.PartialHolders) < maxHolders {
			members.PartialHolders = append(members.PartialHolders, a.Node)
		}
	}
	return members
}
