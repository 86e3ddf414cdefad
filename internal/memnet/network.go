package memnet

import (
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

// ResetAfter is how long a connection survives a partition. It stands for TCP's keepalive and user timeout.
const ResetAfter = 30 * time.Second

// A Network is a set of hosts. Create it in the synctest bubble that uses it.
type Network struct {
	defaultLink Link

	mu         sync.Mutex
	hosts      map[string]*Host
	listeners  map[string]*listener // by address
	receivers  map[string]receiver  // by address
	streams    map[*stream]bool     // those with an open end
	partitions map[*partition]bool
	healed     await.Signal
	lastPort   int
}

// New returns a network whose hosts have the given link until Host.SetLink is called.
func New(link Link) *Network {
	return &Network{
		defaultLink: link, hosts: map[string]*Host{}, listeners: map[string]*listener{}, receivers: map[string]receiver{},
		streams: map[*stream]bool{}, partitions: map[*partition]bool{}, lastPort: 1024,
	}
}

// Host returns the host with a name, and creates it if necessary.
func (n *Network) Host(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[name] == nil {
		n.hosts[name] = &Host{net: n, name: name, link: n.defaultLink}
	}
	return n.hosts[name]
}

// Connect opens a connection between two hosts without a listener, and returns both ends.
func (n *Network) Connect(ctx context.Context, from, to string) (dialed, accepted net.Conn, err error) {
	return n.connect(ctx, n.Host(from), n.Host(to), address(to))
}

func (n *Network) connect(ctx context.Context, from, to *Host, at address) (dialed, accepted net.Conn, err error) {
	latency, err := n.awaitRoute(ctx, from, to)
	if err == nil {
		err = await.Sleep(ctx, 2*latency)
	}
	if err != nil {
		return nil, nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	out, in, local := newStream(from, to), newStream(to, from), address(from.name+":0")
	n.streams[out], n.streams[in] = true, true
	return newConn(in, out, local, at), newConn(out, in, at, local), nil
}

// awaitRoute waits until no partition separates two hosts, and returns the latency between them.
func (n *Network) awaitRoute(ctx context.Context, from, to *Host) (time.Duration, error) {
	for {
		n.mu.Lock()
		separated, healed, latency := n.separated(from, to), n.healed.Next(), from.latencyTo(to)
		n.mu.Unlock()
		if !separated {
			return latency, nil
		}
		if err := await.Chan(ctx, healed); err != nil {
			return 0, err
		}
	}
}

// A partition lists the hosts on one of its sides.
type partition []string

func (p partition) separates(a, b *Host) bool {
	return slices.Contains(p, a.name) != slices.Contains(p, b.name)
}

// Partition separates the named hosts from all others until heal is called. Partitions may overlap.
func (n *Network) Partition(hosts ...string) (heal func()) {
	p := partition(slices.Clone(hosts))
	n.mu.Lock()
	defer n.mu.Unlock()
	n.partitions[&p] = true
	timeout := n.after(ResetAfter, func() {
		for s := range n.streams {
			if p.separates(s.from, s.to) {
				s.reset()
			}
		}
	})
	return func() {
		timeout.Stop()
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.partitions, &p)
		n.healed.Notify()
		for s := range n.streams {
			s.transmit()
		}
	}
}

// separated reports whether a partition is between two hosts. The caller holds n.mu.
func (n *Network) separated(a, b *Host) bool {
	for p := range n.partitions {
		if p.separates(a, b) {
			return true
		}
	}
	return false
}

// after calls f with n.mu held, once d has passed.
func (n *Network) after(d time.Duration, f func()) *time.Timer {
	return time.AfterFunc(d, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		f()
	})
}
