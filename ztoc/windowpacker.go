package ztoc

import (
	"slices"

	"github.com/muster-hpc/muster/ztoc/inflate"
)

// A windowPacker packs the windows of consecutive spans, several at a time, and collects their rows in order.
type windowPacker struct {
	workers       int // 0: the caller of add does the work
	running, free []*windowTask
	rows, windows []byte
}

type windowTask struct {
	cut
	head   []byte // the span's first compressed bytes
	used   [windowSize]byte
	packed []byte
	row    row
	done   chan struct{}
}

// newTask returns a task with an empty head. It takes over the cut's window.
func (p *windowPacker) newTask(c *cut) *windowTask {
	if len(p.free) == 0 {
		p.free = append(p.free, &windowTask{done: make(chan struct{}, 1)})
	}
	t := p.free[len(p.free)-1]
	p.free = p.free[:len(p.free)-1]
	t.cut, t.head, t.packed = *c, t.head[:0], t.packed[:0]
	c.window = nil
	return t
}

func (p *windowPacker) add(t *windowTask) {
	p.running = append(p.running, t)
	if p.workers == 0 {
		t.run()
	} else {
		go t.run()
	}
	p.collect(p.workers)
}

// collect waits for the oldest tasks, until only so many are left.
func (p *windowPacker) collect(left int) {
	for len(p.running) > left {
		t := p.running[0]
		<-t.done
		t.row.window = uint64(len(p.windows))
		p.rows, p.windows = t.row.append(p.rows), append(p.windows, t.packed...)
		p.running, p.free = slices.Delete(p.running, 0, 1), append(p.free, t)
	}
}

func (t *windowTask) run() {
	t.row = row{out: t.out.Start, outLen: uint32(t.out.Len()), blob: t.blob.Start, blobLen: uint32(t.blob.Len()), bits: t.bits}
	if t.window != nil {
		used := &t.used
		if inflate.SpanUse(used, t.out.Len(), t.head, t.bits) != nil {
			used = nil
		}
		t.packed, t.row.kind = packWindow(t.packed, t.window[:], used)
		windowBuffers.Put(t.window)
	}
	if t.row.kind != windowNone {
		t.row.windowLen, t.row.windowSum = uint32(len(t.packed)), windowSum(t.packed)
	}
	t.done <- struct{}{}
}
