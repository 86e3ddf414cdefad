package lazyfs

import (
	"errors"
	"io"
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// A pipe takes bytes of a file to the device without a copy in this process: it holds references to pages of the page cache, and the
// kernel copies them once, into the pages that wait for them. Each loop has its own. When its process is killed the reply is gone with
// it, and the request is still in its slot.
type pipe struct {
	r, w int
	size int64 // bytes that it holds; 0: it is not open
}

// pipeSize is what the kernel allows everybody (fs.pipe-max-size), bytes. Who has many pipes gets smaller ones.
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

// close throws away what is in p, too.
func (p *pipe) close() {
	if p.size > 0 {
		_, _ = unix.Close(p.r), unix.Close(p.w)
		p.size = 0
	}
}

// holds says whether a reply with n bytes of a file fits into p: a page of it holds the header, another is cut in two when the bytes do
// not begin at a page.
func (p *pipe) holds(n int64) bool { return p.open() == nil && n+2*int64(os.Getpagesize()) <= p.size }

// fill puts the reply to unique into w's pipe, n bytes from off of f. It waits for the disk. After an error the pipe is empty.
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
		errno, _ := err.(syscall.Errno) //nolint:errorlint // Splice returns nothing else
		if errno != 0 {
			w.pipe.close()
		}
		s.sent(w, unique, outHeaderSize+int(n), errno, 0)
		return
	}
}
