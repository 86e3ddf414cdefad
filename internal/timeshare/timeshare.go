// Package timeshare divides time equally among those who claim it, so that their shares never add up to more than the wall clock.
package timeshare

import (
	"math"
	"slices"
	"sort"
	"time"
)

// An Account collects one claimant's time in one Ledger.
type Account struct{ nanoseconds float64 }

// Share returns the account's time. Later claims of others can reduce it, until Ledger.Settle.
func (a *Account) Share() time.Duration { return time.Duration(math.Round(a.nanoseconds)) }

// A Ledger is a timeline on which periods are claimed in any order. Times are offsets from any fixed moment. It is not safe for
// concurrent use.
type Ledger struct {
	segments []segment // sorted and disjoint
	total    time.Duration
}

type segment struct {
	start, end time.Duration
	owners     []*Account
	unsettled  float64 // the fraction that the owners divide
}

// credit adds each owner's part of the segment to its account, or with a sign of -1 takes it back.
func (s *segment) credit(sign float64) {
	for _, a := range s.owners {
		a.nanoseconds += sign * s.unsettled * float64(s.end-s.start) / float64(len(s.owners))
	}
}

// Total returns the time that anybody has claimed, which is the sum of all shares.
func (l *Ledger) Total() time.Duration { return l.total }

// Claim gives each account a part of a period. Claiming the same time again changes nothing.
func (l *Ledger) Claim(start, end time.Duration, accounts ...*Account) {
	if start >= end || len(accounts) == 0 {
		return
	}
	l.cut(end)
	for i := l.cut(start); start < end; i++ {
		gapEnd := end
		if i < len(l.segments) {
			gapEnd = min(end, l.segments[i].start)
		}
		if start < gapEnd {
			l.segments = slices.Insert(l.segments, i, segment{start: start, end: gapEnd, unsettled: 1})
			l.total += gapEnd - start
		}
		s := &l.segments[i]
		s.credit(-1)
		for _, a := range accounts {
			if !slices.Contains(s.owners, a) {
				s.owners = append(s.owners, a)
			}
		}
		s.credit(1)
		start = s.end
	}
}

// cut splits the segment that contains a moment, and returns the index of the first segment after that moment.
func (l *Ledger) cut(at time.Duration) int {
	i := sort.Search(len(l.segments), func(i int) bool { return l.segments[i].end > at })
	if i == len(l.segments) || l.segments[i].start >= at {
		return i
	}
	rest := l.segments[i]
	rest.start, rest.owners = at, slices.Clone(rest.owners)
	l.segments[i].end = at
	l.segments = slices.Insert(l.segments, i+1, rest)
	return i + 1
}

// Settle makes an account's share of its past claims final. Later claims of the same time divide only the rest.
func (l *Ledger) Settle(a *Account) {
	for i := range l.segments {
		s := &l.segments[i]
		if k := slices.Index(s.owners, a); k >= 0 {
			s.unsettled -= s.unsettled / float64(len(s.owners))
			s.owners = slices.Delete(s.owners, k, k+1)
		}
	}
}

// Trim bounds the ledger's memory to about n segments. The time before them is settled, and can no longer be claimed.
func (l *Ledger) Trim(n int) {
	if last := len(l.segments) - n; last > 0 {
		l.segments[last] = segment{start: l.segments[0].start, end: l.segments[last].end}
		l.segments = l.segments[last:]
	}
}
