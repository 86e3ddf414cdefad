package inflate

import (
	"io"
	"runtime"
	"sync"
	"sync/atomic"
)

// A workerPool holds the workers that decompress the chunks of one file, and their shared state.
type workerPool struct {
	begin      int64 // offset in the file of the first chunk
	size       int64 // of every chunk but the last
	ahead      int   // number of chunks whose input a worker may wait for, including its own
	pieceLimit int64 // maximum number of pieces in use
	wideSize   int
	tasks      chan *chunk
	stop       chan struct{} // closed to stop
	slots      chan struct{} // semaphore with one element for each running worker
	wg         sync.WaitGroup

	pieces atomic.Int64 // in use

	mu             sync.Mutex // guards the fields below, and chunk.from and chunk.guess
	cond           sync.Cond  // signals new input, the end of input, or shutdown
	firstSeg       int        // index of the first chunk whose input is in segs
	segs           [][]byte   // input of the chunks from firstSeg on; all but the last have size bytes
	inputEnd       int64      // offset in the file of the end of the input so far
	eof            bool       // no more input will be added
	failedSearches int        // consecutive chunks in which no block start was found
}

// newWorkerPool returns a pool that runs n workers at a time on chunks of size bytes, from file offset begin. It does
// not start the workers.
func newWorkerPool(begin, size int64, n int) *workerPool {
	w := &workerPool{
		begin: begin, size: size, inputEnd: begin, ahead: n + 2, tasks: make(chan *chunk, n+3), stop: make(chan struct{}),
		slots: make(chan struct{}, n), pieceLimit: maxPieces * int64(n+3), wideSize: wideSize(n),
	}
	w.cond.L = &w.mu
	return w
}

// start starts one more worker than may run at a time, so that no core idles while a worker waits for the previous
// chunk. shutdown stops them.
func (w *workerPool) start() {
	for range cap(w.slots) + 1 {
		w.wg.Go(w.work)
	}
}

// work is the main loop of a worker.
func (w *workerPool) work() {
	one := &worker{pool: w}
	defer func() {
		if one.wide != nil {
			wideBuffers.Put(&one.wide)
		}
	}()
	for {
		select {
		case c := <-w.tasks:
			w.slots <- struct{}{}
			one.inflate(c)
			<-w.slots
			runtime.Gosched() // let the Reader consume the chunk first
		case <-w.stop:
			return
		}
	}
}

// shutdown stops the workers and waits for them.
func (w *workerPool) shutdown() {
	close(w.stop)
	w.mu.Lock()
	w.cond.Broadcast()
	w.mu.Unlock()
	w.wg.Wait()
}

func (w *workerPool) stopping() bool {
	select {
	case <-w.stop:
		return true
	default:
		return false
	}
}

// addInput publishes n bytes that were written to the result of inputSpace. eof marks the end of the input.
func (w *workerPool) addInput(n int, eof bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	last := len(w.segs) - 1
	w.segs[last] = w.segs[last][:len(w.segs[last])+n]
	w.inputEnd += int64(n)
	w.eof = eof
	w.cond.Broadcast()
}

// inputSpace returns the buffer into which the next input must be read.
func (w *workerPool) inputSpace() []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := len(w.segs)
	if n == 0 || len(w.segs[n-1]) == int(w.size) {
		w.segs = append(w.segs, segments.Get().(*[chunkSize]byte)[:0:w.size])
		n++
	}
	s := w.segs[n-1]
	return s[len(s):w.size]
}

var segments = sync.Pool{New: func() any { return new([chunkSize]byte) }}

// dropInput releases the input of the oldest chunk.
func (w *workerPool) dropInput() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.size == chunkSize {
		segments.Put((*[chunkSize]byte)(w.segs[0][:chunkSize]))
	}
	w.segs = w.segs[1:]
	w.firstSeg++
}

// read copies the result of input to p.
func (w *workerPool) read(c *chunk, off int64, p []byte) int { return copy(p, w.input(c, off)) }

// input waits for the input at file offset off on behalf of c's worker, and returns as much as is contiguous. It
// returns nil at the end of the file, if off is too far ahead of c, or during shutdown. The bytes stay valid until
// dropInput releases their chunk.
func (w *workerPool) input(c *chunk, off int64) []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	for off >= w.inputEnd && !w.eof && !w.stopping() && off < w.begin+int64(c.index+w.ahead)*w.size {
		<-w.slots
		w.cond.Wait()
		w.mu.Unlock()
		w.slots <- struct{}{}
		w.mu.Lock()
	}
	if off >= w.inputEnd || w.stopping() {
		return nil
	}
	i, o := (off-w.begin)/w.size, (off-w.begin)%w.size
	return w.segs[int(i)-w.firstSeg][o:]
}

// fromOf returns c.from under the lock.
func (w *workerPool) fromOf(c *chunk) int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return c.from
}

// await waits until c's start and window are final. It returns false if the pool shuts down first.
func (w *workerPool) await(c *chunk) bool {
	if c.isKnown() {
		return true
	}
	<-w.slots
	defer func() { w.slots <- struct{}{} }()
	select {
	case <-c.known:
		return true
	case <-w.stop:
		return false
	}
}

// setGuess records that decoding of c began at bit, which appears to start a block. -1 withdraws the guess.
func (w *workerPool) setGuess(c *chunk, bit int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	c.guess = bit
}

// recordSearch records whether a block start was found in a chunk.
func (w *workerPool) recordSearch(found bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failedSearches++
	if found {
		w.failedSearches = 0
	}
}

// searchFailing reports whether so many searches in a row have failed that parallel decoding is not worthwhile.
func (w *workerPool) searchFailing() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.failedSearches >= 3
}

// tryEndChunk ends c at bit, a block boundary at or after c.end. It returns false if the next chunk's worker began at a
// later position.
func (w *workerPool) tryEndChunk(c *chunk, bit int64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c.next.guess > bit {
		return false
	}
	c.next.from = bit
	return true
}

// publishEnd makes the end of c the final start of the next chunk, whose window must already be set.
func (w *workerPool) publishEnd(c *chunk) {
	w.mu.Lock()
	defer w.mu.Unlock()
	c.next.from = c.finish
	close(c.next.known)
}

// remainingInput returns a reader of the buffered input from file offset off, followed by err if it is set and
// otherwise by r.
func (w *workerPool) remainingInput(off int64, r io.Reader, err error) io.Reader {
	if s, ok := r.(*replayReader); ok && len(s.bufs) == 0 {
		r = s.r
	}
	s := &replayReader{r: r, err: err}
	for i, seg := range w.segs {
		at := w.begin + int64(w.firstSeg+i)*w.size
		if n := max(0, off-at); n < int64(len(seg)) {
			s.bufs = append(s.bufs, seg[n:])
		}
	}
	return s
}

// A replayReader returns input that was read ahead, and then continues with the underlying reader.
type replayReader struct {
	bufs [][]byte
	r    io.Reader
	err  error // if set, it is returned after bufs
}

func (s *replayReader) Read(p []byte) (int, error) {
	if len(s.bufs) == 0 {
		if s.err != nil {
			return 0, s.err
		}
		return s.r.Read(p)
	}
	n := copy(p, s.bufs[0])
	if s.bufs[0] = s.bufs[0][n:]; len(s.bufs[0]) == 0 {
		s.bufs = s.bufs[1:]
	}
	return n, nil
}
