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

// Copies that the server reads. Where the kernel does not read a large file by itself (before 6.9, for users, in a mount that opened it
// before it had a copy) the server answers from the copy, which costs neither inflating nor hashing: Backing gives it out only when it is
// known to be what was written, and each read checks that it has not been modified since.
//
// The kernel reads ahead for those who read the mount, and again for those who read the copy, as on any disk: so the disk is ahead of both.
// A loop waits for it itself, instead of waking somebody who does, and lets another one to the device meanwhile if anybody asks. One loop is
// always left for that: what is too much for the others waits until they are done.

const (
	maxCopies = 256      // that a mount has open
	smallRead = 32 << 10 // bytes that are copied sooner than sent through a pipe
)

// A fileCopy is the copy of a file. Its descriptor is closed when nobody refers to it any more.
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

// newFileCopy is f, which must have size bytes.
func newFileCopy(f *os.File, size int64) (*fileCopy, error) {
	var st unix.Stat_t
	err := unix.Fstat(int(f.Fd()), &st)
	if err == nil && st.Size != size {
		err = fmt.Errorf("%s has %d bytes, not %d", f.Name(), st.Size, size)
	}
	if err != nil {
		return nil, err
	}
	_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_SEQUENTIAL) // reads twice as far ahead; who reads here and there sees none of that
	raw, err := f.SyscallConn()
	return &fileCopy{f: f, raw: raw, opened: st}, err
}

// readCopy answers the read m, whose slot is parked if it says so, from m.copy.
func (s *Server) readCopy(w *scratch, m *miss) (parked bool) {
	s.recorder.note(nil) // as with what the kernel reads by itself, no start-up profile needs it
	s.stats.copyReads.Add(1)
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return true // it stays in its slot, for a successor
	}
	s.parked[m.unique] = m
	if s.atDisk == s.cfg.Loops-1 {
		s.disk = append(s.disk, m)
		s.mu.Unlock()
		return true
	}
	s.atDisk++
	s.working.Add(1)
	s.mu.Unlock()
	defer s.working.Done()
	if s.stay(w, m) {
		defer s.stayed(w)
	} else {
		s.back(w)
		s.leaveDoor(w)
	}
	for m != nil {
		s.readDisk(w, m)
		s.mu.Lock()
		if m = nil; len(s.disk) > 0 && !s.closed {
			m, s.disk = s.disk[0], s.disk[1:]
		} else {
			s.atDisk--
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
	} else if buf, err = s.borrow(w, int(m.n)); err == nil {
		_, err = m.copy.f.ReadAt(buf, m.off)
	}
	if err == nil {
		err = m.copy.check()
	}
	s.door.quick.Store(time.Since(began) < quickDisk)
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
	s.giveBack(buf)
}

// borrow is room for n bytes until giveBack, or until w is used for something else.
func (s *Server) borrow(w *scratch, n int) ([]byte, error) {
	if n < bufferGrain {
		return w.grow(n), nil
	}
	return s.inflated.get(n)
}

func (s *Server) giveBack(b []byte) {
	if len(b) >= bufferGrain {
		s.inflated.put(b)
	}
}

// copyOf is the copy that a file is read from, nil when there is none.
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

// openCopy opens the copy of a file, nil when there is none.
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

// use has a file read from a copy from now on; nil: from spans, for ever.
func (c *copier) use(row tree.Row, from *fileCopy) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, known := c.copies[row]; known {
		c.copies[row] = from
	}
}
