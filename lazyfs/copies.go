package lazyfs

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// The server reads a large file from its decompressed copy when passthrough is unavailable: before Linux 6.9, in
// unprivileged mounts, and if the file was opened before it had a copy. This needs neither decompression nor hashing.
// Backing returns only copies that are known to be intact, and each read checks that the copy has not been modified.
//
// The kernel reads ahead both in the mount and in the copy, so the disk stays ahead of the reader and the server. A
// request loop reads the copy itself, to avoid waking a worker, and lets another loop take over the device if other
// requests arrive. One loop is always reserved for the device: reads are queued when all the others are busy.

const (
	maxCopies = 256      // maximum number of open copies per mount
	smallRead = 32 << 10 // up to this size, copying is faster than splicing through a pipe
)

// A fileCopy is an open decompressed copy of a file. The garbage collector closes its descriptor.
type fileCopy struct {
	f      *os.File
	raw    syscall.RawConn // of f
	opened unix.Stat_t
}

var errModified = errors.New("the file was modified")

// check fails if the file has been written to since it was opened. A write updates the times before the data, so a
// check after a read covers that read.
func (c *fileCopy) check() error {
	var now unix.Stat_t
	if err := unix.Fstat(int(c.f.Fd()), &now); err != nil {
		return err
	}
	evicted := now.Nlink == 0 // which changes ctime
	if now.Mtim != c.opened.Mtim || now.Size != c.opened.Size || now.Ctim != c.opened.Ctim && !evicted {
		return errModified
	}
	return nil
}

// newFileCopy wraps f, which must have size bytes.
func newFileCopy(f *os.File, size int64) (*fileCopy, error) {
	var st unix.Stat_t
	err := unix.Fstat(int(f.Fd()), &st)
	if err == nil && st.Size != size {
		err = fmt.Errorf("%s has %d bytes, not %d", f.Name(), st.Size, size)
	}
	if err != nil {
		return nil, err
	}
	_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_SEQUENTIAL) // doubles read-ahead, and does not affect random reads
	raw, err := f.SyscallConn()
	return &fileCopy{f: f, raw: raw, opened: st}, err
}

// readCopy answers m from m.copy, or queues it. It takes ownership of m's slot, so it always returns true.
func (s *Server) readCopy(w *scratch, m *miss) (parked bool) {
	s.recorder.begin(nil) // like passthrough reads, these are not needed in the startup profile
	s.stats.copyReads.Add(1)
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return true // the request stays in its slot for the next server
	}
	s.parked[m.unique] = m
	if s.diskReaders == s.cfg.Loops-1 {
		s.diskQueue = append(s.diskQueue, m)
		s.mu.Unlock()
		return true
	}
	s.diskReaders++
	s.working.Add(1)
	s.mu.Unlock()
	defer s.working.Done()
	if s.beginLockedRead(w, m) {
		defer s.endLockedRead(w)
	} else {
		s.endCopy(w)
		s.unlockDevice(w)
	}
	for m != nil {
		s.readDisk(w, m)
		s.mu.Lock()
		if m = nil; len(s.diskQueue) > 0 && !s.closed {
			m, s.diskQueue = s.diskQueue[0], s.diskQueue[1:]
		} else {
			s.diskReaders--
		}
		s.mu.Unlock()
	}
	return true
}

// readDisk waits for the disk and answers m, unless its reader was killed meanwhile.
func (s *Server) readDisk(w *scratch, m *miss) {
	var err error
	var buf []byte
	began := time.Now()
	piped := m.n > smallRead && w.pipe.holds(m.n)
	if piped {
		err = w.fill(m.unique, m.copy.raw, m.off, m.n)
	} else if buf, err = s.getBuffer(w, int(m.n)); err == nil {
		_, err = m.copy.f.ReadAt(buf, m.off)
	}
	if err == nil {
		err = m.copy.check()
	}
	s.devLock.diskFast.Store(time.Since(began) < fastDiskRead)
	s.mu.Lock()
	waits := s.parked[m.unique] == m
	if waits {
		delete(s.parked, m.unique)
	}
	s.mu.Unlock()
	switch {
	case !waits:
		w.pipe.close()
	case err != nil:
		w.pipe.close() // it may hold the reply
		if s.logged.first("copy") {
			s.log.Warn("the copy of a large file cannot be read, using spans", "error", err)
		}
		s.copier.use(m.row, nil)
		s.resume(w, m, nil)
	case piped:
		s.sendPipe(w, m.unique, m.n)
		s.finish(m)
	default:
		w.start()
		w.add(buf)
		s.send(w, m.unique, 0)
		s.finish(m)
	}
	s.putBuffer(buf)
}

// getBuffer returns a buffer of n bytes, which is valid until putBuffer or the next use of w.buf.
func (s *Server) getBuffer(w *scratch, n int) ([]byte, error) {
	if n < bufferGrain {
		return w.grow(n), nil
	}
	return s.inflated.get(n)
}

func (s *Server) putBuffer(b []byte) {
	if len(b) >= bufferGrain {
		s.inflated.put(b)
	}
}

// copyOf returns the copy from which a file is read, or nil if there is none.
func (s *Server) copyOf(row tree.Row) *fileCopy {
	if s.copier == nil || s.table.Size(row) < MinBacking {
		return nil
	}
	s.copier.mu.Lock()
	defer s.copier.mu.Unlock()
	c, known := s.copier.copies[row]
	if !known && len(s.copier.copies) < maxCopies {
		c = s.openCopy(row)
		s.copier.copies[row] = c
	}
	return c
}

// openCopy opens the copy of a file, or returns nil if there is none.
func (s *Server) openCopy(row tree.Row) *fileCopy {
	content := s.contentOf(row)
	if content == nil {
		return nil
	}
	f := s.cfg.Backing.Open(content)
	if f == nil {
		return nil
	}
	c, err := newFileCopy(f, s.table.Size(row))
	if err != nil {
		_ = f.Close()
		s.log.Debug("ignoring a decompressed copy", "error", err)
		return nil
	}
	return c
}

// use directs further reads of a file to the given copy, or to spans if from is nil.
func (c *copier) use(row tree.Row, from *fileCopy) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, known := c.copies[row]; known {
		c.copies[row] = from
	}
}
