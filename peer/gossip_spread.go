package peer

import (
	"math"
	"net"
	"sync"
	"time"
)

// tuning is what depends on the size of a cluster. Probe and Repeat are fixed when a host starts, by the size that it
// expects. Interval and Fan also follow the number of members.
//
// What a host sends in a second, in bytes on the wire (28 for UDP and IPv4 and 29 for encryption are in all of them):
//
//	probes     one ping and one ack each Probe: (130 + 110)/Probe
//	news       Fan pings each Interval and as many acks, of up to 1,400 bytes, and only while there is news:
//	           2 · Fan · 1,428 / Interval
//	comparing  the whole list, N · 60 bytes compressed, to one host each Compare, and as much to one that asks: 2 · N · 60 / Compare,
//	           which Compare = max(30 s, 2 · N · 60 / Budget) bounds by Budget
//
// Up to 512 hosts, news may take 29 kB/s for as long as it lasts: for one host that joins, 12 times 150 bytes at each
// host. Beyond that, news is what costs. When all N hosts start at once, each has N items of 110 bytes to send
// Repeat · ⌈lg(N+1)⌉ times. So the rate is bounded instead, at 2,856 + 1,000 bytes/s for any N: 2,000 hosts take
// 2,000 · 110 · 8 / 2,856 s = 10 minutes until the last item has been sent for the last time. Items that were sent least
// go first, so nearly all is known long before. TestGossipCost measures this.
//
// Probes are all that wakes an idle host, and they disturb the jobs that run on it. On a large Ethernet segment Linux
// has also forgotten the target's MAC address by the next probe, so each costs an ARP broadcast that wakes every host.
// Probe therefore grows with N, which keeps the whole cluster at 200 probes a second up to 2,000 hosts. A failed host
// is noticed after about (2 + 3 · lg N) · Probe: 25 s up to 10 hosts, and two minutes at 2,000.
type tuning struct {
	Probe    time.Duration
	Interval time.Duration
	Fan      int
	Repeat   int
}

const quickHosts = 512

func tuningFor(hosts int) tuning {
	probe := min(max(5*time.Second, time.Duration(hosts)*time.Second/200), 10*time.Second)
	if hosts <= quickHosts {
		return tuning{Probe: probe, Interval: 200 * time.Millisecond, Fan: 2, Repeat: 4}
	}
	return tuning{Probe: probe, Interval: time.Second, Fan: 1, Repeat: 2}
}

const itemsPerPacket = 10

// A backlog estimates how many packets memberlist needs to empty its broadcast queue, which it does not expose. Whatever
// the estimate misses, such as a suspicion, travels with the probes.
type backlog struct {
	repeat int
	added  chan struct{}

	mu       sync.Mutex
	packets  float64
	departed *Member // the last member that was dropped
}

func newBacklog(repeat int) *backlog { return &backlog{repeat: repeat, added: make(chan struct{}, 1)} }

// add records one item of news in a cluster of the given size.
func (b *backlog) add(members int, departed *Member) {
	transmits := float64(b.repeat) * math.Ceil(math.Log10(float64(members+2)))
	b.mu.Lock()
	b.packets = max(transmits, b.packets+transmits/itemsPerPacket)
	if departed != nil {
		b.departed = departed
	}
	b.mu.Unlock()
	select {
	case b.added <- struct{}{}:
	default:
	}
}

// take deducts a round of packets. It reports false if there is no news.
func (b *backlog) take(packets int) (departed *Member, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	departed, ok = b.departed, b.packets > 0
	b.packets, b.departed = max(0, b.packets-float64(packets)), nil
	return departed, ok
}

// spread sends news to random members, as pings, to which memberlist appends its broadcasts. memberlist's own gossip
// timer would wake an idle host several times a second.
func (s *incarnation) spread(expected int) {
	var pings sync.WaitGroup
	defer pings.Wait()
	for s.ctx.Err() == nil {
		t := tuningFor(max(expected, s.g.size()))
		departed, ok := s.news.take(t.Fan)
		if !ok {
			select {
			case <-s.news.added:
			case <-s.ctx.Done():
			}
			continue
		}
		targets := s.g.sample(t.Fan, s.g.o.Self.Name)
		if departed != nil && departed.Name != s.g.o.Self.Name { // if it is alive after all, it refutes
			targets = append(targets, *departed)
		}
		for _, m := range targets {
			pings.Go(func() { _, _ = s.list.Ping(m.Name, net.UDPAddrFromAddrPort(m.Control)) })
		}
		s.sleep(t.Interval)
	}
}

func (s *incarnation) sleep(d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-s.ctx.Done():
	}
}

func (r *Roster) size() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.members)
}

// sample returns up to n members other than self, from a random place in the map.
func (r *Roster) sample(n int, self string) (some []Member) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range r.members {
		if len(some) == n {
			break
		}
		if m.Name != self {
			some = append(some, m)
		}
	}
	return some
}
