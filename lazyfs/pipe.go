package lazyfs

import (
	"errors"
	"io"
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// A pipe splices file data to the device without copying it through this process. It holds references to page cache
// pages, which the kernel copies once, into the request's pages. Each loop has its own pipe. If the process is killed,
// the reply is lost with the pipe, but the request is still in its slot.
type pipe struct {
	r, w int
	size int64 // capacity in bytes; 0 if the pipe is not open
}

// pipeSize is the default limit for unprivileged users (fs.pipe-max-size). A user with many pipes gets smaller ones.
const pipeSize = 1 << 20

func (p *pipe) open() error {
	if p.size > 0 {
		return nil
	}
	var fd [2]int
	if err := unix.Pipe2(fd[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
		return os.NewSyscallError("pipe2", err)
	}
	p.r, p.w = fd[0], fd[1]
	size, err := unix.FcntlInt(uintptr(p.w), unix.F_SETPIPE_SZ, pipeSize)
	if err != nil {
		size, err = unix.FcntlInt(uintptr(p.w), unix.F_GETPIPE_SZ, 0)
	}
	if err != nil {
		_, _ = unix.Close(p.r), unix.Close(p.w)
		return os.NewSyscallError("fcntl", err)
	}
	p.size = int64(size)
	return nil
}

// close closes p and discards its content.
func (p *pipe) close() {
	if p.size > 0 {
		_, _ = unix.Close(p.r), unix.Close(p.w)
		p.size = 0
	}
}

// holds opens p if needed and reports whether a reply with n bytes of data fits. The header takes one extra page, and
// unaligned data takes another.
func (p *pipe) holds(n int64) bool { return p.open() == nil && n+2*int64(os.Getpagesize()) <= p.size }

// fill writes a reply into w's pipe: the header for a request ID, and then a range of a file. It waits for the disk. After an
// error the pipe is empty.
func (w *scratch) fill(unique uint64, f syscall.RawConn, off, n int64) (err error) {
	w.head = fuse.OutHeader{Length: uint32(outHeaderSize) + uint32(n), Unique: unique}
	if _, err = unix.Write(w.pipe.w, bytesOf(&w.head)); err == nil {
		control := f.Control(func(fd uintptr) {
			for n > 0 && err == nil {
				var k int64
				k, err = unix.Splice(int(fd), &off, w.pipe.w, nil, int(n), unix.SPLICE_F_NONBLOCK)
				switch {
				case errors.Is(err, unix.EINTR):
					err = nil
				case err == nil && k == 0:
					err = io.ErrUnexpectedEOF
				case err == nil:
					n -= k
				}
			}
		})
		err = errors.Join(err, control)
	}
	if err != nil {
		w.pipe.close()
	}
	return err
}

// sendPipe sends the reply that is in w's pipe, with n bytes of a file.
func (s *Server) sendPipe(w *scratch, unique uint64, n int64) {
	for {
		_, err := unix.Splice(w.pipe.r, nil, s.conn.fd, nil, outHeaderSize+int(n), 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		errno, _ := err.(syscall.Errno) // Splice returns no other type of error
		if errno != 0 {
			w.pipe.close()
		}
		s.finishSend(w, unique, outHeaderSize+int(n), errno, 0)
		return
	}
}
