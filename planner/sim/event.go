package sim

import (
	"errors"
	"time"

	"github.com/muster-hpc/muster/planner"
)

// What can happen.
const (
	evCame    = iota // the last byte of piece has come to host
	evHave           // host has looked at piece and written it
	evGroup          // the first byte of piece is at the link into host's group
	evLink           // it is at host's own link
	evServe          // the origin's link is free
	evFree           // host's link is free to send the next piece
	evFetch          // host's request to the origin gives its next piece; conn: which of its requests
	evBegin          // host begins
	evDie            // host is gone
	evNotice         // host has waited long enough for peer
	evLook           // host's referee looks at its parents
	evScrape         // host looks for what no ancestor brings, of tree piece
	evTable          // host has the table of blob piece
	evAsk            // host asks for the table of blob piece
	evMounted        // host has the image's tree
	evBuild          // builder conn of the table of blob piece can go on
	evStarted        // host knows the plan and its parents
	evToil           // host has done a slice of what kind conn follows on; ends: seconds that are left of it
)

// An event is something that happens to a host at a time.
type event struct {
	at    float64
	seq   int32 // of two at one time, the first one planned comes first
	kind  int32
	host  int32
	peer  int32 // where a piece came from, -1: the origin
	piece planner.Piece
	conn  int32   // of peer's; of the origin: which of the host's requests
	ends  float32 // when its last byte has passed the links so far, after at
}

// events is a heap of four children: shallow, and its nodes lie side by side.
type events struct {
	list []event
	seq  int32
	all  int
}

func (a event) before(b event) bool {
	return a.at < b.at || a.at == b.at && a.seq-b.seq < 0
}

func (e *events) push(v event) {
	e.seq++
	e.all++
	v.seq = e.seq
	e.list = append(e.list, v)
	i := len(e.list) - 1
	for i > 0 {
		p := (i - 1) / 4
		if !v.before(e.list[p]) {
			break
		}
		e.list[i] = e.list[p]
		i = p
	}
	e.list[i] = v
}

func (e *events) pop() event {
	top := e.list[0]
	last := e.list[len(e.list)-1]
	e.list = e.list[:len(e.list)-1]
	n := len(e.list)
	if n == 0 {
		return top
	}
	i := 0
	for {
		c := 4*i + 1
		if c >= n {
			break
		}
		best := c
		for k := c + 1; k < min(c+4, n); k++ {
			if e.list[k].before(e.list[best]) {
				best = k
			}
		}
		if !e.list[best].before(last) {
			break
		}
		e.list[i] = e.list[best]
		i = best
	}
	e.list[i] = last
	return top
}

// A sim is a simulation under way.
type sim struct {
	p *planner.Plan
	c *Cluster
	events
	now     float64
	over    float64
	pieces  int
	trees   int
	byTree  [][]planner.Piece
	sizes   []float64 // of pieces, bytes
	hosts   []host
	left    int      // hosts that live and are not done
	origin  server   // its link
	wanting []want   // what waits for it
	tokens  server   // the requests that it takes
	shared  []server // processors, where all hosts share them
	groups  [][2]server
	parent  [][]int32 // by tree and host: who brings it; theOrigin, nobody
	tables  []*table  // by blob; nil: it has one
	out     Outcome
}

// Who brings a tree when no host does.
const (
	theOrigin = -1
	nobody    = -2 // whoever has some of it is asked for that
)

// A host is the state of one.
type host struct {
	have        []uint64 // pieces, a bit each
	left        int      // pieces that are missing
	tables      int      // tables that are missing
	begun, dead bool
	mounted     bool
	sending     bool
	conns       []conn    // to those that it sends to
	kids        [][]int32 // conns, by tree
	turn        []int32   // conns with something to send, in turn
	up, down    server
	disk, cpu   server
	runs        []run          // that it will ask the origin for
	open        []run          // requests under way
	late        map[int32]bool // hosts that are passed over
	slowFor     int            // hosts that have told it that they passed it over
	aside       bool           // it has stepped back: others do its part
	feeds       []*feed        // from its parents
	referee     planner.Referee
	received    int64             // bytes
	scrapes     map[int32]*scrape // by tree
}

// A conn is what a host sends to another one: one piece after the other, some of them on their way at once. All conns of a host take turns,
// so that they share its link as TCP does.
type conn struct {
	to     int32
	feed   *feed // what to knows of it
	queue  []planner.Piece
	flying int
	since  float64 // from when on the next piece to come is under way
	inTurn bool
}

// A want is a piece that a request to the origin is about to bring.
type want struct {
	host  int32
	piece planner.Piece
	conn  int32   // which of the host's requests
	left  float64 // bytes
	since float64
}

// packet is what the origin's link carries of one connection before it is another one's turn, bytes.
const packet = 64 << 10

// onTheWay is how many pieces of a conn are on their way before the first one has come.
const onTheWay = 2

// A feed is what a host knows of a parent.
type feed struct {
	peer int32
	planner.Feed
}

// A scrape is a host's search for what no ancestor brings.
type scrape struct {
	tries int
	asked map[planner.Piece]bool
}

// A run is adjacent pieces that are asked of the origin in one request.
type run struct {
	next  planner.Piece
	count int
}

// asideTries is how often a host that has stopped seeding polls for its share before it asks the origin again.
const asideTries = 400

// requestsAtOnce is how many runs a seed has under way: one where there are fewRoots or more (agent/internal/swarm/transfer).
const (
	requestsAtOnce = 2
	fewRoots       = 4
)

// errStuck says that hosts are left that nothing will happen to.
var errStuck = errors.New("hosts are left without what they wait for")

// Simulate lets a plan's pieces travel over a cluster. A piece passes through all links on its way at once and is passed on when it has been written.
// Each disk and processor does one piece at a time, in the order in which they come; what a host sends to several others takes turns. Parents are judged
// by the planner's own referee, and passed over as agents do it: next comes Plan.NextParent, up to the root and its deputies; then
// whoever has some of the bytes; at last the origin. A layer without a table has it built by its indexer.
//
// It takes about a microsecond per piece and host.
func Simulate(p *planner.Plan, c *Cluster) (*Outcome, error) {
	n := len(p.Spec().Hosts)
	if n != len(c.Hosts) {
		return nil, errors.New("a plan and a cluster of different hosts")
	}
	s := &sim{
		p: p, c: c, over: max(c.Overhead, 1), pieces: p.Pieces(), trees: p.Trees(), byTree: make([][]planner.Piece, p.Trees()),
		hosts: make([]host, n), groups: make([][2]server, len(c.Groups)), parent: make([][]int32, p.Trees()),
		out: Outcome{Done: make([]float64, n), Sent: make([]float64, n)},
	}
	for x := range planner.Piece(s.pieces) {
		_, r := p.Range(x)
		s.sizes = append(s.sizes, float64(r.Len()))
		s.byTree[p.Tree(x)] = append(s.byTree[p.Tree(x)], x)
	}
	s.shared = make([]server, c.Shared)
	tables := s.makeTables()
	words := (s.pieces + 63) / 64
	bits := make([]uint64, n*words)
	for h := range s.hosts {
		at := &s.hosts[h]
		at.have, at.left, at.tables = bits[h*words:(h+1)*words], s.pieces, tables
		at.kids = make([][]int32, s.trees)
		switch m := c.Hosts[h]; {
		case m.Dies < 0:
			at.dead = true
		case m.Dies > 0:
			s.push(event{at: m.Dies, kind: evDie, host: int32(h)})
		}
		if !at.dead {
			s.left++
		}
		s.push(event{at: c.Hosts[h].Start, kind: evBegin, host: int32(h)})
	}
	for t := range s.parent {
		s.parent[t] = make([]int32, n)
		for h := range n {
			s.parent[t][h] = int32(p.Parent(t, h))
			if q := s.parent[t][h]; q >= 0 {
				s.wants(t, int32(h), q)
			}
		}
	}
	for _, t := range s.tables {
		if t != nil && s.hosts[t.host].dead {
			s.loseTable(t, t.host)
		}
	}
	for len(s.list) > 0 && s.left > 0 {
		e := s.pop()
		s.now = e.at
		s.happen(e)
	}
	s.out.Events = s.all
	if s.left > 0 {
		return &s.out, errStuck
	}
	return &s.out, nil
}

func (s *sim) has(h int32, x planner.Piece) bool { return s.hosts[h].have[x/64]&(1<<(x%64)) != 0 }

func (s *sim) happen(e event) {
	if e.kind == evServe {
		s.serveOrigin()
		return
	}
	h := &s.hosts[e.host]
	if h.dead {
		return
	}
	switch e.kind {
	case evCame:
		s.came(e)
	case evGroup:
		s.intoGroup(e, float64(e.ends))
	case evLink:
		s.intoHost(e, float64(e.ends))
	case evBegin:
		s.toil(e.host, s.c.Hosts[e.host].Begin, evStarted)
	case evStarted:
		s.begin(e.host)
	case evToil:
		s.toil(e.host, float64(e.ends), e.conn)
	case evBuild:
		s.build(s.tables[e.piece], int(e.conn), true)
	case evHave:
		s.arrived(e)
	case evFree:
		h.sending = false
		s.sendNext(e.host)
	case evFetch:
		s.fetchNext(e.host, int(e.conn))
	case evDie:
		s.die(e.host)
	case evNotice:
		s.passOver(e.host, e.peer)
	case evLook:
		s.look(e.host)
	case evScrape:
		s.scrape(e.host, e.piece)
	case evTable:
		s.haveTable(s.tables[e.piece], e.host)
	case evAsk:
		s.askTable(s.tables[e.piece], e.host)
	case evMounted:
		h.mounted = true
		s.maybeDone(e.host)
	}
}

// begin has a host ask: the origin for its runs, others for tables. A parent that is gone already is noticed.
func (s *sim) begin(i int32) {
	h := &s.hosts[i]
	h.begun = true
	for _, r := range s.p.Runs(int(i)) {
		h.runs = append(h.runs, run{r.First, r.Count})
	}
	s.openRuns(i)
	seen := map[int32]bool{}
	for t := range s.trees {
		if q := s.parent[t][i]; q >= 0 && !seen[q] && s.hosts[q].dead {
			seen[q] = true
			s.push(event{at: s.now + s.c.Silence, kind: evNotice, host: i, peer: q})
		}
	}
	for _, t := range s.tables {
		if t != nil {
			s.askTable(t, i)
		}
	}
	if h.tables == 0 {
		s.mount(i)
	}
	s.push(event{at: s.now + planner.LookEvery.Seconds(), kind: evLook, host: i})
}

// die takes a host away: whoever waits for it notices after a while, and its own work is lost.
func (s *sim) die(i int32) {
	h := &s.hosts[i]
	h.dead = true
	h.conns, h.turn = nil, nil
	if s.out.Done[i] == 0 {
		s.left--
	}
	seen := map[int32]bool{}
	for t := range s.trees {
		for c := range s.parent[t] {
			if s.parent[t][c] == i && !seen[int32(c)] {
				seen[int32(c)] = true
				s.push(event{at: s.now + s.c.Silence, kind: evNotice, host: int32(c), peer: i})
			}
		}
	}
	for _, t := range s.tables {
		if t != nil {
			s.loseTable(t, i)
		}
	}
}

// look has a host's referee judge its parents.
func (s *sim) look(i int32) {
	h := &s.hosts[i]
	if h.left == 0 || s.c.Patient {
		return
	}
	var running []*feed
	var all []*planner.Feed
	for _, f := range h.feeds {
		if !h.late[f.peer] && f.Got < f.Wanted {
			running, all = append(running, f), append(all, &f.Feed)
		}
	}
	view := planner.View{Now: time.Unix(0, int64(s.now*1e9)), Received: h.received}
	if len(h.open) > 0 { // only a seed has measured the origin
		view.RegistryRate = s.c.Origin.Rate / float64(len(s.p.Seeds()))
	}
	for k, why := range h.referee.Review(view, all) {
		if why != "" {
			s.passOver(i, running[k].peer)
			s.tellSlow(running[k].peer)
		}
	}
	s.push(event{at: s.now + planner.LookEvery.Seconds(), kind: evLook, host: i})
}
