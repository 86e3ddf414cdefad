package transfer

import (
	"sync"

	"github.com/muster-hpc/muster/planner"
)

// Sources of a piece other than the plan's nodes.
const (
	registrySource = -1
	unknownSource  = -2 // already cached, or read from a peer outside a parent stream
)

// pieceSources records where each piece came from, so that corrupt data can be traced.
type pieceSources struct {
	mu      sync.Mutex
	from    map[planner.Piece]int
	partial map[planner.Piece]int64 // bytes from the registry, while they are fewer than the piece has
}

func newPieceSources() *pieceSources {
	return &pieceSources{from: map[planner.Piece]int{}, partial: map[planner.Piece]int64{}}
}

func (p *pieceSources) source(x planner.Piece) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if source, ok := p.from[x]; ok {
		return source
	}
	return unknownSource
}

func (p *pieceSources) set(source int, pieces ...planner.Piece) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range pieces {
		p.from[x] = source
		delete(p.partial, x)
	}
}

func (p *pieceSources) fromPeer(node int, pieces []planner.Piece) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range pieces {
		if p.from[x] != registrySource { // the cache keeps what arrived first
			p.from[x] = node
		}
	}
}

// fromRegistry records n of a piece's bytes. The piece counts as the registry's only if all of it came from there.
func (p *pieceSources) fromRegistry(x planner.Piece, n, size int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, known := p.from[x]; known && n < size {
		return
	}
	if p.partial[x] += n; p.partial[x] >= size {
		p.from[x] = registrySource
		delete(p.partial, x)
	}
}
