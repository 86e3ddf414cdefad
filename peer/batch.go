package peer

import (
	"bufio"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/await"
)

// A batchConn lies between TLS and TCP. TLS writes each record of 16 KiB by itself and reads about as much at a time; a
// system call each, and a wake-up of the other end. A batchConn writes a whole frame at once and reads what is there.
//
// Over a busy link a frame comes in dozens of packets, each of which would wake the reader, and with him the scheduler of a process that has nothing else to
// do. So he sleeps until nearly all of a frame that has begun is there: nobody can use a part of it.
type batchConn struct {
	net.Conn
	in     *bufio.Reader // of fill; nil: not batched
	raw    syscall.RawConn
	coming int // bytes of a frame that are still to come through TLS; used by the reader only
	low    int // what the kernel was told last; 0: nothing
	// checkPeer, if set, ends an open connection whose peer has been revoked.
	checkPeer func() error

	mu   await.Mutex
	held *[]byte // records of a frame that is being written; nil: written through
}

const batchSize = FrameSize + headerSize + 16<<10 // a frame and the records' own bytes

var batches = sync.Pool{New: func() any { b := make([]byte, 0, batchSize); return &b }}

// batch has what the other end sends be read much at a time.
func (c *batchConn) batch() {
	s, ok := c.Conn.(syscall.Conn)
	if !ok {
		return
	}
	if raw, err := s.SyscallConn(); err == nil {
		c.raw, c.in = raw, bufio.NewReaderSize(readerFunc(c.fill), readBatch)
	}
}

func (c *batchConn) Read(p []byte) (n int, err error) {
	if c.in == nil {
		n, err = c.Conn.Read(p)
	} else {
		n, err = c.in.Read(p)
	}
	if c.checkPeer != nil {
		if err := c.checkPeer(); err != nil {
			return 0, err
		}
	}
	return n, err
}

// fill reads what is there. When there is nothing, it waits for nearly all that is known to come.
func (c *batchConn) fill(p []byte) (n int, err error) {
	var failed error
	take := func(fd uintptr) bool {
		for n, failed = unix.Read(int(fd), p); failed == unix.EINTR; {
			n, failed = unix.Read(int(fd), p)
		}
		return failed != unix.EAGAIN
	}
	err = c.raw.Read(func(fd uintptr) bool {
		if take(fd) {
			return true
		}
		// TLS may have part of a record already. What has come before the kernel knew is looked for once more: older ones do not tell of it.
		return c.wakeAt(fd, c.coming-maxRecord) && take(fd)
	})
	if errors.Is(err, os.ErrDeadlineExceeded) && c.low > 1 {
		// Less has come than was waited for: whoever set the deadline judges by what has.
		if other := c.raw.Control(func(fd uintptr) { take(fd) }); other == nil && failed == nil && n > 0 {
			err = nil
		}
	}
	switch {
	case err != nil:
		return 0, err
	case failed != nil:
		return 0, os.NewSyscallError("read", failed)
	case n == 0 && len(p) > 0:
		return 0, io.EOF
	}
	return n, nil
}

const (
	maxRecord = 17 << 10 // of TLS, with what it adds
	wakeLeast = 4 << 10
)

// wakeAt has the kernel wake the reader when there are so many bytes, or the connection has ended, and says whether that is news to it. The default is 1.
func (c *batchConn) wakeAt(fd uintptr, n int) bool {
	if n < wakeLeast {
		n = 1
	}
	if n == max(c.low, 1) {
		return false
	}
	c.low = n
	// Best effort: without it the reader is woken more often.
	_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVLOWAT, n)
	return true
}

func (c *batchConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.held == nil {
		return c.Conn.Write(p)
	}
	if len(*c.held)+len(p) > cap(*c.held) {
		if err := c.flush(); err != nil {
			return 0, err
		}
	}
	*c.held = append(*c.held, p...)
	return len(p), nil
}

func (c *batchConn) flush() error {
	_, err := c.Conn.Write(*c.held)
	*c.held = (*c.held)[:0]
	return err
}

// whole has write, which writes one frame through TLS, end in one system call.
func (c *batchConn) whole(write func() error) error {
	c.mu.Lock()
	c.held = batches.Get().(*[]byte)
	c.mu.Unlock()
	err := write()
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && len(*c.held) > 0 {
		err = c.flush()
	}
	*c.held = (*c.held)[:0]
	batches.Put(c.held)
	c.held = nil
	return err
}
