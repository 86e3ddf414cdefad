package peer

import (
	"cmp"
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"time"
)

const (
	memberBytes = 60 // what one member costs in a compressed list
	minCompare  = 30 * time.Second
	staleGrowth = 20 // a list that has grown by one part in this many is compared early
)

// compareEvery is how often a host compares its list with another's.
func compareEvery(hosts int, budget int64) time.Duration {
	return max(minCompare, time.Duration(2*memberBytes*int64(hosts))*time.Second/time.Duration(budget))
}

// Join joins hosts that the caller knows of, as a job's host list; it says how many were reached.
func (g *Gossip) Join(ctx context.Context, hosts []string) (int, error) {
	s, reached := g.current.Load(), 0
	var errs []error
	for _, h := range hosts {
		addrs, err := resolve(ctx, h, GossipPort)
		if err == nil {
			err = s.join(ctx, slices.DeleteFunc(addrs, s.isSelf))
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", h, err))
		} else {
			reached++
		}
	}
	if reached > 0 {
		return reached, nil
	}
	return 0, errors.Join(errs...)
}

// JoinError returns why this host knows no other member. It is nil if it knows one, or has had nobody to try.
func (g *Gossip) JoinError() error {
	if g.size() > 1 {
		return nil
	}
	s := g.current.Load()
	s.mu.Lock()
	defer s.mu.Unlock()
	return cmp.Or(s.joinErr, s.overdue)
}

// isSelf reports whether a seed's address means this host. A host's own name often resolves to loopback.
func (s *incarnation) isSelf(a netip.AddrPort) bool {
	own, addr := s.control.Addr(), a.Addr()
	return a.Port() == s.control.Port() && (addr == own || slices.Contains(s.aliases, addr) || addr.IsLoopback() && !own.IsLoopback())
}

// join compares lists with one host, at the first of its addresses that answers.
func (s *incarnation) join(ctx context.Context, addrs []netip.AddrPort) (err error) {
	for _, a := range addrs {
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case s.retired.Load():
			return ErrClosed
		case s.control.Addr().IsLoopback() && !a.Addr().IsLoopback():
			err = errors.New("this node has only a loopback address")
		default:
			fips140.WithoutEnforcement(func() { _, err = s.list.Join([]string{a.String()}) }) // see start
			if err == nil {
				return nil
			}
			if cause := errors.Unwrap(err); cause != nil { // memberlist returns a list of one
				err = cause
			}
		}
	}
	return err
}

// run joins, and compares lists from time to time.
//
//  1. Until anybody is there, one seed after the other is tried, in random order, slower and slower up to every 30 s.
//  2. Then, each compareEvery, the list is compared with a member, which brings what gossip has lost; and each time
//     with a seed that is not there, if there is one: that is how two halves of a partition find each other again.
func (s *incarnation) run(expected int) {
	pause := time.Second
	// All hosts of a cluster are switched on at the same moment.
	s.sleep(rand.N(time.Duration(expected)*5*time.Millisecond + 1))
	for s.ctx.Err() == nil && !s.retired.Load() {
		alone := s.g.size() <= 1
		joined, err := s.joinSeed(alone)
		if alone && !joined {
			s.setJoinError(err)
			s.sleep(pause/2 + rand.N(pause))
			pause = min(pause*3/2, 30*time.Second)
			continue
		}
		s.setJoinError(nil)
		if !alone {
			s.compare()
		}
		pause = time.Second
		s.awaitCompare()
	}
}

// setJoinError logs the first of a series of failures, and its end.
func (s *incarnation) setJoinError(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.ctx.Err() != nil || s.retired.Load():
	case err != nil && s.joinErr == nil:
		s.g.o.Log.Warn("gossip: cannot join the cluster; retrying", "address", s.control, "cause", err)
	case err == nil && s.joinErr != nil && s.g.size() > 1:
		s.g.o.Log.Warn("gossip: joined the cluster after earlier failures", "address", s.control)
	}
	s.joinErr, s.overdue = err, nil
}

func (s *incarnation) compare() {
	for _, m := range s.g.sample(1, s.g.o.Self.Name) {
		if err := s.join(s.ctx, []netip.AddrPort{m.Control}); err != nil && s.ctx.Err() == nil {
			s.g.o.Log.Debug("gossip: compare", "with", m.Name, "err", err)
		}
	}
}

// awaitCompare waits for the next comparison. It ends early if gossip brings many new members, because it then misses
// many too: nodes are booting in a batch, or the last list was incomplete.
func (s *incarnation) awaitCompare() {
	known := s.g.size()
	every := compareEvery(known, s.g.o.Budget)
	for left := every/2 + rand.N(every); left > 0 && s.ctx.Err() == nil; {
		step := min(left, minCompare+rand.N(minCompare))
		s.sleep(step)
		if s.g.size() > known+known/staleGrowth {
			return
		}
		left -= step
	}
}

// joinSeed joins one seed that is not a member: any that answers when this host is alone, else one at random is tried.
// The error is that of the last seed, or nil if there was none to try.
func (s *incarnation) joinSeed(alone bool) (joined bool, err error) {
	seeds, err := s.g.o.Seeds(s.ctx)
	seeds = slices.Clone(seeds) // the list is its owner's
	if alone {
		seeds = append(seeds, s.former...)
	}
	rand.Shuffle(len(seeds), func(i, j int) { seeds[i], seeds[j] = seeds[j], seeds[i] })
	known := map[netip.AddrPort]bool{}
	for _, m := range s.g.Members() {
		known[m.Control] = true
	}
	for _, seed := range seeds {
		addrs, failure := resolve(s.ctx, seed, GossipPort)
		if failure != nil {
			err = failure
			continue
		}
		addrs = slices.DeleteFunc(addrs, func(a netip.AddrPort) bool { return known[a] || s.isSelf(a) })
		if len(addrs) == 0 {
			continue
		}
		if failure = s.joinOrTell(seed, addrs); failure == nil {
			return true, nil
		}
		err = fmt.Errorf("%s: %s", seed, strings.Join(strings.Fields(failure.Error()), " "))
		s.g.o.Log.Debug("gossip: join", "err", err)
		if !alone || s.ctx.Err() != nil {
			break
		}
	}
	return false, err
}

// joinOrTell is join, but gives JoinError a value long before a silent seed times out, because jobs start meanwhile.
func (s *incarnation) joinOrTell(seed string, addrs []netip.AddrPort) error {
	overdue := time.AfterFunc(time.Second, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.overdue = fmt.Errorf("%s: no response yet", seed)
	})
	defer overdue.Stop()
	return s.join(s.ctx, addrs)
}
