package ztoc

import "github.com/muster-hpc/muster/ztoc/inflate"

// ForSOCI returns the table that Build would have made with BuildOptions.SOCISpanSize as its SpanSize. It is nil if that is z itself,
// if that build would fail, if the layer is not gzip, or if z does not come straight from Build.
func (z *Ztoc) ForSOCI() *Ztoc { return z.forSOCI }

// sociSpans collects the spans of that second table. They cannot be joined from the first table's, because they begin at other
// checkpoints. Exceeding a limit only abandons the second table. The zero value ignores all calls.
type sociSpans struct {
	active   bool
	digester *spanDigester
	cutter   gzipCutter
	maxOut   int64 // inflated bytes of a span
}

func newSOCISpans(o *BuildOptions) sociSpans {
	size := o.SOCISpanSize
	if size == o.SpanSize || !o.allowsSpan(size) {
		return sociSpans{}
	}
	hasher := newBlobHasher(layerSegment, queuesSpans)
	hasher.blob = nil
	d := newSpanDigester(max(o.Cores, 1), hasher)
	return sociSpans{active: true, digester: d, cutter: gzipCutter{size: size, open: &d.open}, maxOut: size + o.MaxBlock}
}

func (s *sociSpans) abandon() {
	if s.active {
		s.active = false
		s.digester.in <- spanEvent{giveUp: true}
	}
}

// addData takes the next bytes of the blob. The decompressor may have read so many bytes ahead of its checkpoints.
func (s *sociSpans) addData(b *buffer, ahead int64) {
	if !s.active {
		return
	}
	s.digester.in <- spanEvent{data: b.retain()}
	if b.end()-ahead-s.digester.kept > maxSpan {
		s.abandon()
	}
}

func (s *sociSpans) addCheckpoint(c inflate.Checkpoint, window []byte) {
	if !s.active {
		return
	}
	finished, ok := s.cutter.advance(c, window)
	if ok {
		s.add(finished)
	}
}

// addLast ends the open span at the end of the layer.
func (s *sociSpans) addLast(blobSize, inflatedSize int64) {
	if s.active {
		last := s.digester.open
		last.blob.End, last.out.End = blobSize, inflatedSize
		s.add(last)
	}
}

func (s *sociSpans) add(c cut) {
	d := s.digester
	d.kept, d.n = c.blob.End, d.n+1
	if c.out.Len() > s.maxOut || c.blob.Len() > maxSpan || d.n > maxSpans {
		s.abandon()
		return
	}
	d.in <- spanEvent{cut: c, isCut: true}
}

// finish ends the digester's goroutine.
func (s *sociSpans) finish() {
	if s.digester == nil {
		return
	}
	err := s.digester.finish()
	s.digester.hasher.finishSpans(s.digester.packer.rows)
	s.active = s.active && err == nil
}

// table returns a copy of first with these spans, or nil.
func (s *sociSpans) table(first *Ztoc) *Ztoc {
	if !s.active {
		return nil
	}
	z := *first
	z.SpanSize, z.rows, z.windows = s.cutter.size, s.digester.packer.rows, s.digester.packer.windows
	if z.check() != nil {
		return nil
	}
	return &z
}
