package sim

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/planner"
)

// wants has host i expect a tree's pieces of another host.
func (s *sim) wants(t int, i, from int32) {
	q := &s.hosts[from]
	k := s.conn(from, i)
	q.kids[t] = append(q.kids[t], k)
	f := q.conns[k].feed
	if depth := s.p.Depth(t, int(from)); f.Wanted == 0 || depth < f.Depth {
		f.Depth = depth
	}
	for _, x := range s.byTree[t] {
		if !s.has(i, x) {
			f.Wanted += int64(s.sizes[x])
		}
	}
}

// conn is the number of a host's conn to another one.
func (s *sim) conn(from, to int32) int32 {
	h, f := &s.hosts[from], &s.hosts[to]
	k := slices.IndexFunc(h.conns, func(c conn) bool { return c.to == to })
	if k < 0 {
		k = len(h.conns)
		f.feeds = append(f.feeds, &feed{peer: from})
		h.conns = append(h.conns, conn{to: to, feed: f.feeds[len(f.feeds)-1]})
	}
	return int32(k)
}

// enqueue has host i send a piece on one of its conns.
func (s *sim) enqueue(i, k int32, x planner.Piece) {
	c := &s.hosts[i].conns[k]
	if len(c.queue) == 0 && c.flying == 0 {
		c.since = s.now
	}
	c.queue = append(c.queue, x)
	s.takeTurn(i, k)
}

// takeTurn has a conn with something to send take its turn among the host's others.
func (s *sim) takeTurn(i, k int32) {
	h := &s.hosts[i]
	c := &h.conns[k]
	if c.inTurn || len(c.queue) == 0 || c.flying >= onTheWay {
		return
	}
	c.inTurn = true
	h.turn = append(h.turn, k)
	s.sendNext(i)
}

// sendNext has host i send the next piece that somebody still wants of it.
func (s *sim) sendNext(i int32) {
	h := &s.hosts[i]
	for !h.sending && len(h.turn) > 0 {
		k := h.turn[0]
		h.turn = h.turn[1:]
		c := &h.conns[k]
		c.inTurn = false
		for len(c.queue) > 0 && !s.wanted(i, c.to, c.queue[0]) {
			c.queue = c.queue[1:]
		}
		if len(c.queue) == 0 {
			continue
		}
		x := c.queue[0]
		c.queue = c.queue[1:]
		c.flying++
		_, free := h.up.serve(s.now, over(s.sizes[x]*s.over, s.c.Hosts[i].Up))
		s.out.Sent[i] += s.sizes[x]
		h.sending = true
		s.push(event{at: free, kind: evFree, host: i})
		s.travel(event{host: c.to, peer: i, conn: k, piece: x}, free)
		s.takeTurn(i, k)
	}
}

// wanted reports whether a host still waits for a piece of another one.
func (s *sim) wanted(from, to int32, x planner.Piece) bool {
	q := s.parent[s.p.Tree(x)][to]
	return !s.hosts[to].dead && !s.has(to, x) && (q == from || q == nobody)
}

// A piece passes all links on its way at once: it begins to pass each when its first byte is there and those before it have passed, and is through
// with all when the slowest has let its last byte pass. So it enters each link's queue when its first byte comes there, in the order of these times.

// travel has a piece whose first byte leaves its sender now, and whose last byte does so after ends, go to its host.
func (s *sim) travel(e event, ends float64) {
	e.at = s.now
	from, into := -1, s.c.Hosts[e.host].Group
	if e.peer >= 0 {
		from = s.c.Hosts[e.peer].Group
	}
	if from == into {
		s.intoHost(e, ends-s.now)
		return
	}
	if from < 0 {
		s.intoGroup(e, ends-s.now)
		return
	}
	start, end := s.groups[from][0].serve(s.now, over(s.sizes[e.piece]*s.over, s.c.Groups[from]))
	e.kind, e.at, e.ends = evGroup, start, float32(max(ends, end)-start)
	s.push(e)
}

// intoGroup has a piece, whose first byte is at the link into its host's group, pass it. ends is when its last byte has come so far, from now.
func (s *sim) intoGroup(e event, ends float64) {
	into := s.c.Hosts[e.host].Group
	if into < 0 {
		s.intoHost(e, ends)
		return
	}
	start, end := s.groups[into][1].serve(s.now, over(s.sizes[e.piece]*s.over, s.c.Groups[into]))
	e.kind, e.at, e.ends = evLink, start, float32(max(s.now+ends, end)-start)
	s.push(e)
}

// intoHost has a piece pass its host's own link, and be looked at and written where the host has processors and a disk of its own.
func (s *sim) intoHost(e event, ends float64) {
	m, h, bytes := &s.c.Hosts[e.host], &s.hosts[e.host], s.sizes[e.piece]
	_, end := h.down.serve(s.now, over(bytes*s.over, m.Down))
	at := max(s.now+ends, end) + s.c.Hop
	if s.c.Shared == 0 {
		_, at = h.cpu.serve(at, bytes*m.CPU)
		_, at = h.disk.serve(at, over(bytes, m.Disk))
	}
	e.kind, e.at = evCame, at
	s.push(e)
}

// came has a piece's sender go on, and the piece wait for the processors where all hosts share them.
func (s *sim) came(e event) {
	if e.peer >= 0 && !s.hosts[e.peer].dead {
		c := &s.hosts[e.peer].conns[e.conn]
		bytes := int64(s.sizes[e.piece])
		c.feed.Waited += time.Duration((s.now - c.since) * 1e9)
		c.feed.Bytes += bytes
		c.feed.Got += bytes
		c.flying--
		c.since = s.now
		s.takeTurn(e.peer, e.conn)
	}
	if s.c.Shared == 0 {
		s.arrived(e)
		return
	}
	_, at := s.hosts[e.host].disk.serve(s.work(e.host, s.sizes[e.piece]*s.c.Hosts[e.host].CPU), over(s.sizes[e.piece], s.c.Hosts[e.host].Disk))
	e.kind, e.at = evHave, at
	s.push(e)
}

// arrived passes a piece on.
func (s *sim) arrived(e event) {
	h := &s.hosts[e.host]
	if s.has(e.host, e.piece) {
		return // it came another way too
	}
	h.have[e.piece/64] |= 1 << (e.piece % 64)
	h.left--
	h.received += int64(s.sizes[e.piece])
	for _, k := range h.kids[s.p.Tree(e.piece)] {
		s.enqueue(e.host, k, e.piece)
	}
	s.inflate(e.host, e.piece)
	s.maybeDone(e.host)
}

// maybeDone notes when a host has everything.
func (s *sim) maybeDone(i int32) {
	if h := &s.hosts[i]; h.left == 0 && h.mounted && s.out.Done[i] == 0 {
		s.out.Done[i] = s.now
		s.left--
	}
}

func (s *sim) missing(i int32, t int) bool {
	return slices.ContainsFunc(s.byTree[t], func(x planner.Piece) bool { return !s.has(i, x) })
}

// passOver has host i take nothing from another one any more.
func (s *sim) passOver(i, bad int32) {
	h := &s.hosts[i]
	if h.late[bad] {
		return
	}
	if h.late == nil {
		h.late = map[int32]bool{}
	}
	h.late[bad] = true
	s.out.Passed++
	for t := range s.trees {
		if s.parent[t][i] == bad {
			s.assign(t, i)
		}
	}
}

// tellSlow has a host hear that another one has passed it over. When enough have, it steps back: nobody waits for it any more, and it takes its part from
// the others.
func (s *sim) tellSlow(i int32) {
	h := &s.hosts[i]
	h.slowFor++
	if h.aside || !planner.StepsBack(h.slowFor, len(h.conns)) {
		return
	}
	h.aside = true
	h.runs = nil
	for k := range h.open {
		h.open[k].count = 0
	}
	for _, c := range h.conns {
		for t := range s.trees {
			if s.parent[t][c.to] == i {
				s.assign(t, c.to)
			}
		}
	}
	for t := range s.trees {
		if s.parent[t][i] < 0 {
			s.assign(t, i)
		}
	}
}

// assign gives a tree to the plan's next parent. Without one, the host polls the top of the tree or asks the origin.
func (s *sim) assign(t int, i int32) {
	h := &s.hosts[i]
	if !s.missing(i, t) {
		return
	}
	if next, ok := s.p.NextParent(t, int(i), func(q int) bool { return h.late[int32(q)] || s.hosts[q].aside }); ok {
		q := int32(next)
		s.parent[t][i] = q
		if s.hosts[q].dead {
			s.push(event{at: s.now + s.c.Silence, kind: evNotice, host: i, peer: q})
			return
		}
		s.wants(t, i, q)
		s.ask(q, i, s.byTree[t])
		return
	}
	s.parent[t][i] = nobody
	if h.scrapes == nil {
		h.scrapes = map[int32]*scrape{}
	}
	h.scrapes[int32(t)] = &scrape{asked: map[planner.Piece]bool{}}
	s.scrape(i, planner.Piece(t))
}

// ask has host i send another one what it has of some pieces.
func (s *sim) ask(i, to int32, pieces []planner.Piece) {
	k := s.conn(i, to)
	for _, x := range pieces {
		if s.has(i, x) && !s.has(to, x) {
			s.enqueue(i, k, x)
		}
	}
}

// scrape asks the first hosts of a tree's order for what they have of it, some times; then it is the origin's turn.
func (s *sim) scrape(i int32, tree planner.Piece) {
	t, at := int(tree), s.hosts[i].scrapes[int32(tree)]
	if !s.missing(i, t) {
		return
	}
	at.tries++
	if at.tries > s.p.Polls(t, int(i)) && (!s.hosts[i].aside || at.tries > asideTries) {
		s.fetch(t, i)
		return
	}
	for _, node := range s.p.Upstream(t, func(q int) bool { return q == int(i) || s.hosts[i].late[int32(q)] }) {
		q := int32(node)
		var list []planner.Piece
		for _, x := range s.byTree[t] {
			if !at.asked[x] && !s.hosts[q].dead && s.has(q, x) && !s.has(i, x) {
				at.asked[x] = true
				list = append(list, x)
			}
		}
		if list != nil {
			s.ask(q, i, list)
		}
	}
	s.push(event{at: s.now + planner.PollEvery.Seconds(), kind: evScrape, host: i, piece: tree})
}

// fetch has host i ask the origin for what it misses of a tree.
func (s *sim) fetch(t int, i int32) {
	h := &s.hosts[i]
	s.parent[t][i] = theOrigin
	for _, x := range s.byTree[t] {
		if s.has(i, x) {
			continue
		}
		if n := len(h.runs); n > 0 && h.runs[n-1].next+planner.Piece(h.runs[n-1].count) == x {
			h.runs[n-1].count++
		} else {
			h.runs = append(h.runs, run{x, 1})
		}
	}
	s.openRuns(i)
}

// openRuns asks the origin for what the host is to fetch, some requests at once.
func (s *sim) openRuns(i int32) {
	h := &s.hosts[i]
	most := requestsAtOnce
	if len(s.p.Seeds()) >= fewRoots {
		most = 1
	}
	for k := 0; len(h.runs) > 0 && k < most; k++ {
		for len(h.open) <= k {
			h.open = append(h.open, run{})
		}
		if h.open[k].count > 0 {
			continue
		}
		h.open[k], h.runs = h.runs[0], h.runs[1:]
		s.out.Requests++
		at, _ := s.tokens.serve(s.now, over(1, s.c.Origin.Requests))
		s.push(event{at: at + s.c.Origin.Latency, kind: evFetch, host: i, conn: int32(k)})
	}
}

// fetchNext has the origin send the next piece of a request.
func (s *sim) fetchNext(i int32, k int) {
	h := &s.hosts[i]
	r := &h.open[k]
	for r.count > 0 && s.has(i, r.next) {
		r.next++
		r.count--
	}
	if r.count == 0 {
		s.openRuns(i)
		return
	}
	x := r.next
	r.next++
	r.count--
	s.wanting = append(s.wanting, want{i, x, int32(k), s.sizes[x], s.now})
	s.serveOrigin()
}

// serveOrigin has the origin's link carry the next packet: requests take turns, as connections do that share a link.
func (s *sim) serveOrigin() {
	for len(s.wanting) > 0 && s.origin.free <= s.now {
		w := s.wanting[0]
		s.wanting = s.wanting[1:]
		part := min(w.left, packet)
		_, free := s.origin.serve(s.now, over(part*s.over, s.c.Origin.Rate))
		s.push(event{at: free, kind: evServe})
		if w.left -= part; w.left > 0 {
			s.wanting = append(s.wanting, w)
			continue
		}
		bytes := s.sizes[w.piece]
		ends := max(free, w.since+over(bytes*s.over, s.c.Origin.Connection))
		s.out.Origin += bytes
		s.travel(event{host: w.host, peer: theOrigin, piece: w.piece, conn: w.conn}, ends)
		s.push(event{at: ends, kind: evFetch, host: w.host, conn: w.conn})
	}
}
