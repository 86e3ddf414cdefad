package origin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

func (r *remote) Blob(ctx context.Context, d ztoc.Digest, rng ztoc.Range) (io.ReadCloser, error) {
	if err := checkRange(d, rng); err != nil {
		return nil, err
	}
	return r.openBody(ctx, d, rng, nil)
}

// openBody opens a range of blob d, or of a file on a web server if file is not nil.
func (r *remote) openBody(ctx context.Context, d ztoc.Digest, rng ztoc.Range, file *webFile) (io.ReadCloser, error) {
	b := &body{r: r, d: d, file: file, next: rng.Start, end: rng.End, size: -1, p: newRetryBudget(r.c.o.MaxWait), excluded: map[*endpoint]*endpointError{}}
	b.ctx, b.cancel = context.WithCancelCause(ctx)
	if rng == (ztoc.Range{}) {
		b.end = -1
	}
	if err := b.open(); err != nil {
		b.cancel(err)
		return nil, err
	}
	return b, nil
}

// checkRange validates the arguments of Repository.Blob.
func checkRange(d ztoc.Digest, r ztoc.Range) error {
	if _, err := ztoc.ParseDigest(string(d)); err != nil {
		return usage(string(d), "not a digest", "")
	}
	if d.IsIdentity() {
		return &Error{Op: "blob " + string(d), Message: "this digest is reserved for image files", Err: ErrNotFound}
	}
	if r.Start < 0 || r != (ztoc.Range{}) && r.Empty() {
		return usage(r.String(), "not a range of a blob", "")
	}
	return nil
}

// Reject reports corrupt data in blob d. For a while, the endpoint that last served the blob becomes the last choice for it.
func (r *remote) Reject(d ztoc.Digest, _ ztoc.Range, _ error) {
	if e, ok := r.up.lastSource.Get(d); ok {
		e.reject(d)
	}
}

// body reads [next, end) of a blob, over as many responses as it takes.
type body struct {
	r      *remote
	ctx    context.Context // cancelled by Close
	cancel context.CancelCauseFunc
	d      ztoc.Digest
	file   *webFile // nil for a blob

	mu       sync.Mutex // held by Read, and by Close after it has interrupted Read
	next     int64
	end      int64 // -1 means the end of the blob, whose size is not known yet
	size     int64 // blob size according to the responses; -1 if unknown
	p        *retryBudget
	excluded map[*endpoint]*endpointError // endpoints that refused or sent an invalid response, and are not retried
	a        *response                    // positioned at next; nil between two responses
	w        *monitoredReader
	err      error // sticky

	unwanted int64 // bytes of a that precede next
	ignored  bool  // a holds the whole blob, although a part was requested

	lowWaterMark lowWaterMark
}

// RangeIgnored reports whether the server is sending the whole blob for this part of it. Nothing is downloaded and
// discarded before the first Read.
func (b *body) RangeIgnored() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ignored
}

// WakeAt sets how many bytes must arrive before the reader wakes up; 1 wakes it for any data. It may be called while
// another goroutine reads.
func (b *body) WakeAt(n int) { b.lowWaterMark.setWanted(n) }

// Read implements io.Reader. If a response fails, stalls or is too slow, Read requests the rest again, possibly from
// another endpoint. It returns io.EOF only after the last requested byte.
func (b *body) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for b.err == nil {
		if b.next == b.end {
			b.finish(nil)
			return 0, io.EOF
		}
		if len(p) == 0 {
			return 0, nil
		}
		if b.a == nil {
			if b.err = b.open(); b.err != nil {
				break
			}
			continue
		}
		if err := b.skip(); err != nil {
			b.handleReadError(err)
			continue
		}
		n, err := b.w.Read(p[:min(int64(len(p)), b.end-b.next)])
		b.next += int64(n)
		if n > 0 {
			b.p.progress()
			watchdogOf(b.ctx).credit(time.Duration(n) * time.Second / stallRate)
			if err != nil && b.next < b.end {
				b.handleReadError(err)
			}
			if b.next == b.end {
				b.finish(nil)
			}
			return n, nil
		}
		if err != nil {
			b.handleReadError(err)
		}
	}
	return 0, b.err
}

// Close cancels the current request. It may be called while another goroutine reads, which then gets an error.
func (b *body) Close() error {
	b.cancel(errClosed)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.finish(errClosed)
	if b.err == nil {
		b.err = errClosed
	}
	return nil
}

var errClosed = errors.New("closed by the reader")

// finish closes the current response. If err is nil and little of the body is left, the connection can be reused.
func (b *body) finish(err error) {
	if b.a == nil {
		return
	}
	b.lowWaterMark.use(nil)
	if err == nil && (b.a.ContentLength < 0 || b.w.left > 4<<10) {
		err = errClosed // reconnecting is cheaper than draining a long or unknown remainder
	}
	b.a.rec.Bytes = b.w.n
	if err == errClosed { // not a failure of the request
		b.a.Body.Close()
		b.a.done()
	} else {
		b.a.drop(markAbandoned(b.ctx, err))
	}
	b.a, b.w = nil, nil
}

// handleReadError closes a response that ended early, so that Read resumes it unless the context is done.
func (b *body) handleReadError(err error) {
	if b.ctx.Err() != nil {
		b.err = context.Cause(b.ctx)
		b.finish(errClosed)
		return
	}
	if b.a.preempted() {
		b.finish(errClosed)
		b.p.progress()
		return
	}
	if err == io.EOF {
		err = io.ErrUnexpectedEOF
	}
	b.r.c.n.resumed.Add(1)
	b.a.e.dropSigned(b.d, b.a.signed)
	b.a.failed()
	b.finish(unwrapURLError(err))
	b.p.tries++
}

// open requests the remaining range.
func (b *body) open() error {
	if b.p.tries > 1 { // the first interruption is retried without a delay
		if time.Since(b.p.since) > b.p.max {
			return &Error{Op: "blob " + string(b.d), Image: b.r.ref.String(), Host: b.r.up.registry, Message: fmt.Sprintf("connections fail before any data arrives (tried %d times)", b.p.tries), Err: ErrUnreachable}
		}
		if err := sleep(b.ctx, jitter(b.p.tries-2)); err != nil {
			return err
		}
	}
	c := &call{
		kind: KindBlob, op: "blob " + string(b.d), path: "blobs/" + string(b.d), need: needPull, digest: b.d,
		tried: b.p.tries,
	}
	if b.file != nil {
		c.op, c.abs = "file", b.file.url
	}
	if b.next > 0 || b.end >= 0 {
		c.rng = ztoc.Range{Start: b.next, End: b.end}
		last := ""
		if b.end >= 0 {
			last = fmt.Sprint(b.end - 1)
		}
		c.header = http.Header{"Range": {fmt.Sprintf("bytes=%d-%s", b.next, last)}}
		c.status = []int{http.StatusPartialContent}
	}
	for {
		a, err := b.r.doExcept(b.ctx, c, b.p, b.excluded)
		if err != nil {
			return err
		}
		if b.file != nil && !b.file.sent(a) {
			a.drop(ErrFileChanged)
			return ErrFileChanged
		}
		if b.isUnlabeledPart(c, a) {
			a.drop(nil)
			c.header, c.status = nil, nil // request the whole blob, whose offsets are unambiguous
			continue
		}
		skip, err := b.accept(c, a)
		if err == nil {
			b.r.up.lastSource.Add(b.d, a.e)
			b.a, b.w = a, &monitoredReader{a: a, left: a.ContentLength, min: b.r.c.o.MinRate, window: b.r.c.o.RateWindow, lowWaterMark: &b.lowWaterMark}
			b.lowWaterMark.use(a.conn)
			b.unwanted = skip
			if b.ignored { // resuming would download everything again
				a.slot.Pin()
			}
			return nil
		}
		sentinel := ErrProtocol
		if errors.Is(err, ErrDigest) {
			sentinel = ErrDigest
		}
		b.excluded[a.e] = a.closeWithError(b.r, c, tryOtherEndpoint, sentinel, strings.TrimPrefix(err.Error(), ErrDigest.Error()+": "), "tell the administrator of "+a.rec.Host)
		a.failed()
	}
}

// isUnlabeledPart reports whether a seems to hold the requested range, but lacks the Content-Range that would confirm it.
func (b *body) isUnlabeledPart(c *call, a *response) bool {
	if c.header == nil || a.Header.Get("Content-Range") != "" {
		return false
	}
	return a.StatusCode == http.StatusPartialContent || b.next > 0 && b.end >= 0 && a.ContentLength == b.end-b.next
}

// accept checks that a contains the requested range, and returns the number of bytes that precede it.
func (b *body) accept(c *call, a *response) (skip int64, err error) {
	if enc := a.Header.Get("Content-Encoding"); enc != "" && enc != "identity" {
		return 0, fmt.Errorf("it re-encodes blobs as %.20q", enc)
	}
	if strings.HasPrefix(a.Header.Get("Content-Type"), "text/html") {
		return 0, errors.New("a web page instead of a blob; check for a captive portal or proxy login page")
	}
	size := int64(-1)
	full := a.StatusCode == http.StatusOK
	b.ignored = full && (b.next > 0 || b.end >= 0 && b.end < a.ContentLength)
	a.e.fullStatus.Store(full)
	if b.ignored || !full {
		a.e.noRange.Store(b.ignored)
	}
	if full {
		size, skip = a.ContentLength, b.next
	} else {
		cr, ok := parseContentRange(a.Header.Get("Content-Range"))
		switch {
		case !ok:
			return 0, fmt.Errorf("an unreadable Content-Range: %s", clean(a.Header.Get("Content-Range")))
		case cr.start != b.next:
			return 0, fmt.Errorf("requested a range from byte %d, received one from %d", b.next, cr.start)
		case b.end >= 0 && cr.end > b.end:
			return 0, fmt.Errorf("requested a range up to byte %d, received one up to %d", b.end, cr.end)
		case a.ContentLength >= 0 && a.ContentLength != cr.end-cr.start:
			return 0, fmt.Errorf("%d bytes in a Content-Range of %d", a.ContentLength, cr.end-cr.start)
		}
		size = cr.size
	}
	if size >= 0 && b.size >= 0 && size != b.size {
		return 0, fmt.Errorf("%w: the blob had %d bytes before, now %d", ErrDigest, b.size, size)
	}
	if size >= 0 && b.end > size {
		return 0, fmt.Errorf("%w: the blob has %d bytes there, but byte %d was requested", ErrDigest, size, b.end-1)
	}
	if b.end < 0 && size < 0 {
		return 0, errors.New("the response does not give the blob's size")
	}
	if b.end < 0 {
		b.end = size
	}
	if size >= 0 {
		b.size = size
	}
	return skip, nil
}

// skip discards the leading bytes from a server that ignored the Range header.
func (b *body) skip() error {
	if b.unwanted == 0 {
		return nil
	}
	n, err := io.CopyN(io.Discard, b.w, b.unwanted)
	b.unwanted = 0
	b.r.c.n.skipped.Add(n)
	return err
}

// A monitoredReader reads a response body, and fails if the body stalls or arrives too slowly. Only time spent in Read
// counts, so that a slow reader is not mistaken for a slow server.
type monitoredReader struct {
	a            *response
	n            int64 // bytes read so far
	left         int64 // bytes remaining according to Content-Length; negative if unknown
	min          int64 // minimum rate in bytes per second; 0 disables the check
	window       time.Duration
	timer        *time.Timer // runs only while a Read waits
	lowWaterMark *lowWaterMark

	busy          time.Duration // spent waiting in this window
	got           int64         // bytes in this window
	bytesReceived int64         // the endpoint's byte count at the start of the window
	began         time.Time     // start of the window
}

var (
	errStalled = errors.New("the server stopped sending")
	errTooSlow = errors.New("the server sends too slowly")
)

func (w *monitoredReader) Read(p []byte) (int, error) {
	e := w.a.e
	t0 := time.Now()
	stop := w.a.stop
	if w.timer == nil {
		w.timer = time.AfterFunc(time.Hour, func() {
			// Data may have arrived without reaching the low-water mark.
			if !w.lowWaterMark.wakeReader(func() { w.timer.Reset(e.idle()) }) {
				stop(errStalled)
			}
		})
	}
	w.timer.Reset(e.idle())
	w.lowWaterMark.begin(w.left)
	e.active.Add(1)
	n, err := w.a.Body.Read(p)
	active := e.active.Add(-1) + 1
	w.lowWaterMark.end()
	stalled := !w.timer.Stop()
	w.n += int64(n)
	w.left -= int64(n)
	e.bytesReceived.Add(int64(n))
	if err != nil && err != io.EOF {
		if stalled {
			err = errStalled
		}
		return n, err
	}
	if w.min == 0 || err != nil {
		return n, err
	}
	if w.began.IsZero() {
		w.began, w.bytesReceived = t0, e.bytesReceived.Load()-int64(n)
	}
	w.busy += time.Since(t0)
	w.got += int64(n)
	if w.busy >= w.window {
		if w.tooSlow(active) {
			return n, errTooSlow
		}
		w.busy, w.got, w.began = 0, 0, time.Time{}
	}
	return n, err
}

// tooSlow reports whether to abandon the connection at the end of a measurement window. Its rate must be below the
// endpoint's floor. In addition, either the host's connections average four times that rate, or the whole host is below
// the floor. Reconnecting may not help in the latter case, so each abandoned connection lowers a registry's floor until
// its rate is tolerated. A mirror's floor is never lowered.
func (w *monitoredReader) tooSlow(active int64) bool {
	e := w.a.e
	floor := float64(e.floor.Load())
	rate := float64(w.got) / w.busy.Seconds()
	if rate >= floor {
		if rate >= float64(w.min) {
			e.floor.Store(w.min)
		}
		return false
	}
	whole := float64(e.bytesReceived.Load()-w.bytesReceived) / time.Since(w.began).Seconds()
	if active > 1 && whole >= floor && rate > whole/float64(active)/4 {
		return false
	}
	if !e.mirror {
		e.floor.Store(int64(floor / 4))
	}
	return true
}
