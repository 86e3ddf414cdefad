package origin

import (
	"crypto/tls"
	"net"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// A lowWaterMark uses SO_RCVLOWAT to let the reader of a response sleep until a useful amount of data has arrived.
// Otherwise each packet on a busy link would wake the reader and the Go scheduler of a mostly idle process, which takes
// CPU time from the user's program.
type lowWaterMark struct {
	mu       sync.Mutex
	conn     syscall.RawConn // the response's socket; nil if there is none or it is not accessible
	buffered int             // bytes that TLS may buffer between the kernel and the reader
	want     int             // bytes that the reader wants per wakeup; 0 or 1 means any
	mark     int             // current SO_RCVLOWAT; 0 means the kernel's default of 1
	maxMark  int             // highest mark set on this connection
	reading  bool            // a read is in progress and may be blocked
}

const (
	minLowWaterMark = 16 << 10 // a lower mark saves nothing
	tlsRecord       = 17 << 10 // maximum size of a TLS record, including overhead
)

// use resets the mark of the previous connection and switches to c, which may be nil.
func (w *lowWaterMark) use(c net.Conn) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.setMark(1)
	w.conn, w.buffered, w.maxMark = nil, 0, 0
	if t, ok := c.(*tls.Conn); ok {
		c, w.buffered = t.NetConn(), tlsRecord
	}
	if s, ok := c.(syscall.Conn); ok {
		w.conn, _ = s.SyscallConn()
	}
}

// setWanted sets how many bytes must arrive before the reader wakes up. It may be called during a read.
func (w *lowWaterMark) setWanted(n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.want = n; n <= 1 {
		w.setMark(1)
	}
}

// begin is called before a read that may block, and end after it. left is the number of bytes remaining in the body, or
// negative if unknown.
func (w *lowWaterMark) begin(left int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reading = true
	w.setMark(int(min(int64(w.want), left)) - w.buffered)
}

func (w *lowWaterMark) end() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reading = false
}

// wakeReader resets the mark if a read may be blocked on it, and reports whether it did. In that case it also calls
// onWake before the read ends.
func (w *lowWaterMark) wakeReader(onWake func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mark <= 1 || !w.reading {
		return false
	}
	w.setMark(1)
	onWake()
	return true
}

// setMark sets SO_RCVLOWAT to n. Errors are ignored, because they only cause more wakeups.
func (w *lowWaterMark) setMark(n int) {
	if n < minLowWaterMark {
		n = 1
	}
	if w.conn == nil || n == max(w.mark, 1) {
		return
	}
	// The kernel grows the receive buffer to twice the mark, but that includes packet overhead. Setting a higher mark
	// first leaves more room, because the kernel does not shrink the buffer again.
	more := n > w.maxMark
	w.mark, w.maxMark = n, max(n, w.maxMark)
	_ = w.conn.Control(func(fd uintptr) {
		if more {
			_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVLOWAT, 2*n)
		}
		_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVLOWAT, n)
	})
}
