package sim

import (
	"slices"

	"github.com/muster-hpc/muster/planner"
)

// tableShare is the size of a packed layer index as a fraction of the layer's size (docs/internals/measurements.md).
const tableShare = 0.01

// tableFanout is to how many hosts one passes a table on (agent/internal/swarm/indexer).
const tableFanout = 4

// A table is a layer's table that is built on the way. It goes from its indexer along a tree of all hosts, in their order from the indexer on: each asks
// the nearest one above it that lives, and is answered when that one has it.
type table struct {
	blob     int
	host     int32 // the indexer
	builders []builder
	bytes    float64 // of the table
	root     int32   // the first indexer
	has      []bool  // by host
	waits    [][]int32
}

// A builder inflates a layer's pieces in their order, as they come.
type builder struct {
	host int32
	next planner.Piece
	busy bool
}

// makeTables makes those that layers come without, and says how many they are.
func (s *sim) makeTables() (n int) {
	hosts := len(s.hosts)
	s.tables = make([]*table, len(s.p.Spec().Blobs))
	for b, blob := range s.p.Spec().Blobs {
		list := s.p.Indexers(b, max(s.c.Builders, 1))
		if list == nil {
			continue
		}
		n++
		from, _ := s.p.BlobPieces(b)
		t := &table{
			blob: b, host: int32(list[0]), root: int32(list[0]), bytes: tableShare * float64(blob.Size),
			has: make([]bool, hosts), waits: make([][]int32, hosts),
		}
		for _, h := range list {
			t.builders = append(t.builders, builder{host: int32(h), next: from})
		}
		s.tables[b] = t
	}
	return n
}

// builder reports whether a host builds the table.
func (t *table) builder(i int32) bool {
	return slices.ContainsFunc(t.builders, func(b builder) bool { return b.host == i })
}

// inflate has those who build the table of a piece's layer go on with it.
func (s *sim) inflate(i int32, x planner.Piece) {
	b, _ := s.p.Range(x)
	if t := s.tables[b]; t != nil {
		for k := range t.builders {
			if t.builders[k].host == i {
				s.build(t, k, false)
			}
		}
	}
}

// build has builder k inflate the next piece, if that is here and the one before is done.
func (s *sim) build(t *table, k int, free bool) {
	b := &t.builders[k]
	if free {
		b.busy = false
	}
	_, end := s.p.BlobPieces(t.blob)
	switch {
	case b.busy:
	case b.next == end:
		s.haveTable(t, b.host)
	case s.has(b.host, b.next):
		b.busy = true
		at := s.now
		if seconds := over(s.sizes[b.next], s.c.Hosts[b.host].Inflate); len(s.shared) > 0 {
			at = s.work(b.host, seconds)
		} else { // it has a processor for each layer
			at += seconds
		}
		b.next++
		s.push(event{at: at, kind: evBuild, host: b.host, piece: planner.Piece(t.blob), conn: int32(k)})
	}
}

// askTable has host i ask for a table.
func (s *sim) askTable(t *table, i int32) {
	if t.has[i] || t.builder(i) {
		return
	}
	from, n := t.host, int32(len(s.hosts))
	for k := (i - t.root + n) % n; k > 0; {
		k = (k - 1) / tableFanout
		if h := (t.root + k) % n; !s.hosts[h].dead {
			from = h
			break
		}
	}
	if t.has[from] {
		s.sendTable(t, from, i)
		return
	}
	t.waits[from] = append(t.waits[from], i)
}

// sendTable has a table go from one host to another: before pieces that its link has not begun to send.
func (s *sim) sendTable(t *table, from, to int32) {
	_, at := s.hosts[from].up.serve(s.now, over(t.bytes*s.over, s.c.Hosts[from].Up))
	s.out.Sent[from] += t.bytes
	s.push(event{at: at + s.c.Hop, kind: evTable, host: to, piece: planner.Piece(t.blob)})
}

// haveTable passes a table on, and mounts the image when it was the last one.
func (s *sim) haveTable(t *table, i int32) {
	if t.has[i] {
		return
	}
	t.has[i] = true
	for _, to := range t.waits[i] {
		s.sendTable(t, i, to)
	}
	t.waits[i] = nil
	if s.hosts[i].tables--; s.hosts[i].tables == 0 {
		s.mount(i)
	}
}

// mount has host i merge the tables into a tree and mount it.
func (s *sim) mount(i int32) { s.toil(i, s.c.Hosts[i].Mount, evMounted) }

// loseTable has those who waited for a table at a host that is gone ask another one after a while. Where it was the indexer the next host builds the
// table.
func (s *sim) loseTable(t *table, gone int32) {
	if t.host == gone && !t.has[gone] {
		for _, h := range s.p.Indexers(t.blob, len(s.hosts)) {
			if !s.hosts[h].dead {
				if t.host = int32(h); !t.builder(t.host) {
					s.giveTable(t)
				}
				break
			}
		}
	}
	for _, i := range t.waits[gone] {
		s.push(event{at: s.now + s.c.Silence, kind: evAsk, host: i, piece: planner.Piece(t.blob)})
	}
	t.waits[gone] = nil
}

// giveTable has the new indexer begin, after a while, with what it has of the layer.
func (s *sim) giveTable(t *table) {
	from, _ := s.p.BlobPieces(t.blob)
	t.builders[0] = builder{host: t.host, next: from, busy: true}
	s.push(event{at: s.now + s.c.Silence, kind: evBuild, host: t.host, piece: planner.Piece(t.blob)})
}
