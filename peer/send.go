package peer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// A parent is this host's end of one connection of a child. listen reads what the child wants, send is the only one
// that writes, and the only one that uses blobs.
type parent struct {
	s     *Server
	conn  *session
	share *share        // the child's
	wake  chan struct{} // 1 deep: there is something for send to do

	priority ztoc.Priority // of all wants of the connection
	asker    Asker         // of the wants to come; used by listen only
	passed   time.Time     // see gate.wait; used by send only

	mu      sync.Mutex
	wants   map[uint32]*want // open ones
	fresh   []*want          // wants that send has not seen
	control []byte           // frames to be sent before any data; refused ones
	look    []item           // pieces whose state has to be found out
	ready   []item           // pieces to send, first come first
	gone    bool             // send has ended: it takes no more wants
}

type want struct {
	id     uint32
	asker  Asker
	bring  bool // what is absent is to be fetched
	digest ztoc.Digest
	blob   Blob
	stop   func() // ends Watch; set by send
	cut    cut

	// Guarded by parent.mu.
	state []state // of each piece
	left  int     // pieces that are not done
}

type item struct {
	w *want
	i uint32
}

type state uint8

const (
	stateLook  state = iota // in parent.look
	stateWait               // promised; Watch will tell
	stateReady              // in parent.ready
	stateDone               // sent, or told as missing
)

func (p *parent) poke() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// listen reads the child's frames until the connection ends.
func (p *parent) listen(ctx context.Context) {
	var b [headerSize]byte
	for {
		if _, err := io.ReadFull(p.conn, b[:]); err != nil {
			return
		}
		h, err := parseHeader(b[:])
		if err == nil {
			err = catch(func() error { return p.hear(ctx, h) })
		}
		if err != nil {
			if ctx.Err() == nil {
				p.s.o.Log.Warn("ranges", "from", p.conn.peer, "err", err)
			}
			return
		}
	}
}

func (p *parent) hear(ctx context.Context, h header) error {
	body, err := readPayload(p.conn, h.length)
	if err != nil {
		return err
	}
	switch h.kind {
	case kindHello:
		hello, err := parseHello(body)
		if err != nil {
			return err
		}
		if hello.Priority != p.priority {
			return fmt.Errorf("%w: a connection cannot change its priority", ErrProtocol)
		}
		p.asker.Hello = hello
		return nil
	case kindWant, kindBring, kindSoon:
		digest, rest, err := parseDigest(body)
		if err != nil {
			return err
		}
		ranges, err := parseRanges(rest)
		if err != nil {
			return err
		}
		if h.kind == kindBring && (len(ranges) != 1 || p.priority == ztoc.Demand && p.bringing()) {
			return fmt.Errorf("%w: a fetch can be triggered for one range at a time", ErrProtocol)
		}
		c, err := newCut(ranges, unitOf(h.kind))
		if err != nil {
			return err
		}
		return p.want(ctx, &want{id: h.want, asker: p.asker, bring: h.kind == kindBring, digest: digest, cut: c})
	}
	return fmt.Errorf("%w: a child sent frame kind %d", ErrProtocol, h.kind)
}

// want opens the blob of a new want and hands it to send.
func (p *parent) want(ctx context.Context, w *want) error {
	p.mu.Lock()
	twice := p.wants[w.id] != nil
	p.mu.Unlock()
	if twice {
		return fmt.Errorf("%w: want %d twice", ErrProtocol, w.id)
	}
	n := int64(w.cut.len())
	if p.s.pieces.Add(n) > p.s.o.Pieces {
		p.s.pieces.Add(-n)
		p.s.counts.refused.Add(1)
		p.refuse(w.id, ErrBusy)
		return nil
	}
	blob, err := p.open(ctx, w)
	if err != nil {
		p.s.pieces.Add(-n)
		p.s.counts.missing.Add(n)
		p.refuse(w.id, err)
		return nil
	}
	w.blob = blob
	w.state = make([]state, n)
	w.left = int(n)
	p.mu.Lock()
	gone := p.gone
	if !gone {
		p.wants[w.id] = w
		p.fresh = append(p.fresh, w)
	}
	p.mu.Unlock()
	if gone {
		p.s.pieces.Add(-n)
		blob.Close()
		return ErrClosed
	}
	p.poke()
	return nil
}

// open asks the Source. A Source that does not answer a reader in time is answered for.
func (p *parent) open(ctx context.Context, w *want) (Blob, error) {
	limit, late := opening, ErrNotHere
	if p.priority == ztoc.Demand {
		limit, late = decide, ErrBusy
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	type answer struct {
		blob Blob
		err  error
	}
	c := make(chan answer, 1)
	p.s.wg.Go(func() {
		defer cancel()
		var blob Blob
		err := catch(func() (err error) {
			blob, err = p.s.source.Open(ctx, w.asker, w.digest)
			return err
		})
		if ctx.Err() != nil {
			// Whether the answer was still waited for or not, it came too late; and a no may only mean that there was no time to find out.
			if err == nil {
				blob.Close()
			}
			err = late
		}
		c <- answer{blob, err}
	})
	select {
	case a := <-c:
		return a.blob, a.err
	case <-ctx.Done():
		select {
		case a := <-c: // both at once
			return a.blob, a.err
		default:
		}
		p.s.wg.Go(func() {
			if a := <-c; a.err == nil {
				a.blob.Close()
			}
		})
		return nil, late
	}
}

func (p *parent) refuse(id uint32, err error) {
	p.mu.Lock()
	p.control = append(p.control, frame(header{kind: kindRefused, want: id, offset: refusal(err)}, nil)...)
	p.mu.Unlock()
	p.poke()
}

// arrived is what Watch calls: pieces of w that r touches may have become ready, or may not come.
func (p *parent) arrived(w *want, r ztoc.Range) {
	p.mu.Lock()
	woken := false
	w.cut.touching(r, func(i int) {
		if w.state[i] == stateWait {
			w.state[i] = stateLook
			p.look = append(p.look, item{w, uint32(i)})
			woken = true
		}
	})
	p.mu.Unlock()
	if woken {
		p.poke()
	}
}

// send writes until the connection ends.
func (p *parent) send(ctx context.Context) {
	defer p.quit()
	demand := p.priority == ztoc.Demand
	beat := time.NewTicker(Beat)
	defer beat.Stop()
	silent := true // nothing written since the last tick
	for ctx.Err() == nil {
		p.meet()
		it, out := p.next()
		if len(out) > 0 {
			silent = false
			if p.write(out) != nil {
				return
			}
		}
		if it.w != nil {
			silent = false
			if demand {
				p.s.demand.enter()
			}
			err := catch(func() error { return p.piece(ctx, it, beat.C) })
			if demand {
				p.s.demand.leave()
			}
			if err != nil {
				return
			}
			continue
		}
		if len(out) > 0 {
			continue
		}
		select {
		case <-p.wake:
		case <-beat.C:
			if silent && p.live() != nil {
				return
			}
			silent = true
		case <-ctx.Done():
		}
	}
}

// quit closes what is open after the last use.
func (p *parent) quit() {
	p.mu.Lock()
	p.gone = true
	open := p.wants
	p.wants = nil
	p.mu.Unlock()
	if len(open) > 0 {
		p.s.counts.failed.Add(1)
	}
	for _, w := range open {
		p.end(w)
	}
}

func (p *parent) end(w *want) {
	if w.stop != nil {
		w.stop()
	}
	w.blob.Close()
	p.s.pieces.Add(-int64(w.cut.len()))
}

// meet begins to watch the blobs of new wants and finds the state of all pieces that have none.
func (p *parent) meet() {
	p.mu.Lock()
	fresh := p.fresh
	p.fresh = nil
	p.mu.Unlock()
	for _, w := range fresh {
		if p.priority == ztoc.Prefetch || w.bring {
			w.stop = w.blob.Watch(func(r ztoc.Range) { p.arrived(w, r) })
		}
		if w.bring {
			w.blob.Bring(w.cut.ranges[0])
		}
		missing := p.check(w, nil, 0, w.cut.len())
		p.tell(w, missing)
	}
	p.mu.Lock()
	look := p.look
	p.look = nil
	p.mu.Unlock()
	for i := 0; i < len(look); {
		// One frame tells all that one want misses.
		w, missing := look[i].w, []ztoc.Range(nil)
		for ; i < len(look) && look[i].w == w; i++ {
			missing = p.check(w, missing, int(look[i].i), int(look[i].i)+1)
		}
		p.tell(w, missing)
	}
}

// check finds the state of the pieces [from, to) of w, and adds those that will not come to missing.
func (p *parent) check(w *want, missing []ztoc.Range, from, to int) []ztoc.Range {
	for i := from; i < to; i++ {
		// First the piece is made one that waits, then Have is asked: if it arrives between Have and the lines
		// after it, arrived finds it waiting and has it looked at again. The other way round it would wait for ever.
		p.mu.Lock()
		look := w.state[i] == stateLook
		if look {
			w.state[i] = stateWait
		}
		p.mu.Unlock()
		if !look {
			continue
		}
		r := w.cut.item(i)
		have := w.blob.Have(r)
		wait := !have && (p.priority == ztoc.Prefetch || w.bring) && w.blob.Promised(r)
		if wait {
			continue
		}
		p.mu.Lock()
		switch {
		case w.state[i] != stateWait: // arrived meanwhile
		case have:
			w.state[i] = stateReady
			p.ready = append(p.ready, item{w, uint32(i)})
		default:
			w.state[i] = stateDone
			w.left--
			missing = append(missing, r)
		}
		p.mu.Unlock()
	}
	return missing
}

// tell queues what the child is told about w: what it will not get.
func (p *parent) tell(w *want, missing []ztoc.Range) {
	if len(missing) == 0 {
		return
	}
	p.s.counts.missing.Add(int64(len(missing)))
	merged, _ := normal(missing) // parts of wanted ranges, so within bounds
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(merged) > 0 {
		n := min(len(merged), MaxRanges)
		p.control = append(p.control, frame(header{kind: kindMissing, want: w.id}, appendRanges(nil, merged[:n]))...)
		merged = merged[n:]
	}
}

// next is what to write now: control frames, with the ends of wants that are answered, and a piece.
func (p *parent) next() (it item, out []byte) {
	p.mu.Lock()
	var ended []*want
	if len(p.ready) > 0 {
		it, p.ready = p.ready[0], p.ready[1:]
	}
	out = p.control
	p.control = nil
	for id, w := range p.wants {
		if w.left == 0 {
			out = append(out, frame(header{kind: kindEnd, want: id}, nil)...)
			delete(p.wants, id)
			ended = append(ended, w)
		}
	}
	p.mu.Unlock()
	for _, w := range ended {
		p.end(w)
	}
	return it, out
}

// live tells a child that waits for the plan, or for what is brought, that this host lives. Other readers ask elsewhere instead.
func (p *parent) live() error {
	if p.priority == ztoc.Demand && !p.bringing() {
		return nil
	}
	return p.write(frame(header{kind: kindBeat}, nil))
}

func (p *parent) bringing() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.wants {
		if w.bring {
			return true
		}
	}
	return false
}

// enter takes one of the places for a buffer. While others hold them all, the child hears that this host lives.
func (p *parent) enter(ctx context.Context, places chan any, beat <-chan time.Time) error {
	for {
		select {
		case places <- nil:
			return nil
		case <-beat:
			if err := p.live(); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// piece sends one piece that was ready.
func (p *parent) piece(ctx context.Context, it item, beat <-chan time.Time) error {
	r := it.w.cut.item(int(it.i))
	if p.priority == ztoc.Prefetch {
		p.s.demand.wait(ctx, &p.passed)
	}
	for _, places := range []chan any{p.share.bufs[p.priority], p.s.bufs[p.priority]} {
		if err := p.enter(ctx, places, beat); err != nil {
			return err
		}
		defer func() { <-places }()
	}
	buf := p.s.pool.Get().(*[]byte)
	b := (*buf)[:headerSize+r.Len()]
	evicted := it.w.blob.ReadAt(b[headerSize:], r.Start) != nil // since it was looked at
	var err error
	if !evicted {
		header{kind: kindData, want: it.w.id, offset: uint64(r.Start), length: uint32(r.Len())}.put(b)
		err = p.write(b)
	}
	p.s.pool.Put(buf)
	switch {
	case err != nil:
		return err
	case evicted:
		p.tell(it.w, []ztoc.Range{r})
	default:
		p.s.counts.bytes.Add(r.Len())
		if p.priority == ztoc.Demand {
			p.s.counts.demandBytes.Add(r.Len())
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	it.w.state[it.i] = stateDone
	it.w.left--
	return nil
}

func (p *parent) write(b []byte) error {
	p.conn.SetWriteDeadline(time.Now().Add(p.s.o.Accept))
	err := p.conn.writeFrame(b)
	if err != nil && !errors.Is(err, ErrClosed) {
		p.s.o.Log.Info("ranges", "to", p.conn.peer, "err", err)
	}
	return err
}
