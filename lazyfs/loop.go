package lazyfs

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// conn is the device. Its reads block in the kernel, so a loop that waits for a request costs a thread;
// there are few.
type conn struct {
	fd  int
	dev *os.File // keeps fd open: an *os.File that nobody refers to closes itself
}

// read takes the next request; io.EOF is spelled errUnmounted.
func (c conn) read(p []byte) (int, error) {
	for {
		n, err := syscall.Read(c.fd, p)
		switch {
		case err == nil:
			return n, nil
		case errors.Is(err, syscall.ENODEV):
			return 0, errUnmounted
		case errors.Is(err, syscall.EINTR), errors.Is(err, syscall.EAGAIN), errors.Is(err, syscall.ENOENT):
			// ENOENT: the request was taken back while we read it.
		default:
			return 0, fmt.Errorf("read from /dev/fuse: %w", err)
		}
	}
}

var errUnmounted = errors.New("unmounted")

// scratch is what one goroutine needs to answer requests, kept so that answering allocates nothing.
type scratch struct {
	head  fuse.OutHeader
	iov   []unix.Iovec
	buf   []byte // replies that are made up, not read
	plan  []run  // of the read at hand: see Server.plan
	where []stretch
	pins  []*unit
	pipe  pipe
	moved bool // the read reached a unit that nobody had read before

	door bool // it is this loop that is at the device
	away bool // this loop counts in door.away
}

func newScratch() *scratch {
	return &scratch{iov: make([]unix.Iovec, 1, 64), buf: make([]byte, 0, 4096)}
}

// start begins a reply made of pieces; add appends to it; the header's length is filled in by send.
func (w *scratch) start() { w.iov = w.iov[:1] }

func (w *scratch) add(p []byte) {
	if len(p) > 0 {
		i := unix.Iovec{Base: unsafe.SliceData(p)}
		i.SetLen(len(p))
		w.iov = append(w.iov, i)
	}
}

// send writes the reply to unique: the pieces added since start, or an error. The kernel refuses it with
// ENOENT when the request was given up meanwhile; that and ENODEV concern nobody.
func (s *Server) send(w *scratch, unique uint64, errno syscall.Errno) {
	if errno != 0 {
		w.start()
	}
	n := outHeaderSize
	for _, i := range w.iov[1:] {
		n += int(i.Len)
	}
	w.head = fuse.OutHeader{Length: uint32(n), Status: -int32(errno), Unique: unique}
	w.iov[0].Base = (*byte)(unsafe.Pointer(&w.head))
	w.iov[0].SetLen(outHeaderSize)
	for {
		_, _, e := syscall.Syscall(unix.SYS_WRITEV, uintptr(s.conn.fd), uintptr(unsafe.Pointer(unsafe.SliceData(w.iov))), uintptr(len(w.iov)))
		if e != syscall.EINTR {
			s.sent(w, unique, n, e, errno)
			return
		}
	}
}

// sent ends sending a reply of n bytes that says errno: what the kernel said to it is e.
func (s *Server) sent(w *scratch, unique uint64, n int, e, errno syscall.Errno) {
	switch e {
	case 0:
		s.slots.answered.Add(1)
	case syscall.ENOENT, syscall.ENODEV:
	default:
		// The kernel did not take it: without any answer the caller would wait for ever.
		if errno == 0 {
			s.log.Error("reply refused by the kernel", "error", e, "bytes", n)
			s.send(w, unique, syscall.EIO)
		}
	}
}

func (s *Server) reply(w *scratch, unique uint64, body []byte) {
	w.start()
	w.add(body)
	s.send(w, unique, 0)
}

// loop takes requests and answers them until the mount is gone. At the device nothing waits for anything else:
// a read whose bytes are not at hand is parked, or takes the loop away from there (copies.go).
//
// Of all loops one is at the device (Server.door). It stays there as long as it answers faster than requests come; when
// another request is waiting already as it begins a read, which means copying, it lets the next loop in.
func (s *Server) loop() error {
	w := newScratch()
	sl := s.slots.take()
	defer func() { s.slots.put(sl) }()
	defer s.leaveDoor(w)
	defer w.pipe.close()
	for {
		if !w.door {
			s.door.Lock()
			w.door = true
		}
		if err := s.ctx.Err(); err != nil {
			return err // Serve has returned: the descriptor may be closed by now, and its number another mount's
		}
		s.door.linger(s.conn)
		n, err := s.conn.read(sl.buf)
		if err != nil {
			return err
		}
		if n < inHeaderSize {
			return fmt.Errorf("the kernel sent a request of %d bytes", n)
		}
		if s.dispatch(w, sl) {
			sl = s.slots.take()
		} else {
			sl.clear()
		}
		s.back(w)
	}
}

// share lets the next loop in while this one copies, if another request is waiting already.
func (s *Server) share(w *scratch) {
	if w.door && int(s.door.away.Load()) < copiers(s.cfg.Inflaters) && s.conn.ready() {
		s.door.away.Add(1)
		w.away = true
		s.leaveDoor(w)
	}
}

// back says that this loop does not copy any more.
func (s *Server) back(w *scratch) {
	if w.away {
		w.away = false
		s.door.away.Add(-1)
	}
}

// leaveDoor lets the next loop in, if this one is at the device.
func (s *Server) leaveDoor(w *scratch) {
	if w.door {
		w.door = false
		s.door.Unlock()
	}
}

// stay says that w may wait for the disk without leaving the device: the disk is quick, and waking the next loop would take as long as it does. That
// holds when nobody else asks, and when the read goes on where the last one ended: then it is the same reader who asks for what comes next, and the disk
// is ahead of him. When it takes long all the same the next loop is let in. stayed ends it.
func (s *Server) stay(w *scratch, m *miss) bool {
	d := &s.door
	if !w.door {
		return false
	}
	goesOn := d.row == m.row && d.next == m.off
	d.row, d.next = m.row, m.off+m.n
	if !d.quick.Load() || !goesOn && s.conn.ready() {
		return false
	}
	d.stays.Add(1)
	d.inside.Store(w)
	if d.watched.CompareAndSwap(false, true) {
		d.late.Reset(longDisk)
	}
	return true
}

func (s *Server) stayed(w *scratch) {
	if !s.door.inside.CompareAndSwap(w, nil) {
		w.door = false // the next one was let in
	}
}

// letIn lets the next loop to the device if the one there has been waiting for the disk since the last call. It calls itself again while loops come and go
// there: if each of them set the timer, each would wake a thread for it.
func (s *Server) letIn() {
	d := &s.door
	n := d.stays.Load()
	if n != d.seen {
		d.seen = n
		d.late.Reset(longDisk)
		return
	}
	if w := d.inside.Load(); w != nil && d.inside.CompareAndSwap(w, nil) {
		d.Unlock()
	}
	d.watched.Store(false)
	if d.stays.Load() != n && d.watched.CompareAndSwap(false, true) { // one came before it could know that
		d.late.Reset(longDisk)
	}
}

// A door lets one loop wait at the device, and knows whether it is worth to stay awake there.
//
// Waking a thread that sleeps in the kernel, on a processor that sleeps too, takes longer than most answers, above all in a
// virtual machine. Programs that walk a tree come back within microseconds, so after an answer the loop looks for the next
// request for a moment before it sleeps. When that was in vain the next chances are left out, twice as many each time: a mount
// that is asked now and then does not take a processor from anybody, and one that nobody asks sleeps.
type door struct {
	sync.Mutex
	away       atomic.Int32 // loops that copy meanwhile
	vain, skip int          // chances left out after the last time in vain, and how many of them are left

	row  tree.Row // the copy that the loop at the device read last,
	next int64    // and where that ended

	quick   atomic.Bool             // the disk was, the last time
	inside  atomic.Pointer[scratch] // of the loop that waits for the disk at the device
	stays   atomic.Uint64           // loops that ever did
	seen    uint64                  // of them, by the last letIn
	watched atomic.Bool             // letIn will be called
	late    *time.Timer             // calls it
}

const (
	lingerTime = 200 * time.Microsecond
	mostVain   = 127

	quickDisk = time.Millisecond      // from asking a disk until the bytes are there, if it is quick
	longDisk  = 10 * time.Millisecond // that others wait for a disk which was
)

// linger returns when there is a request, or when it is time to sleep.
func (d *door) linger(c conn) {
	if d.skip > 0 {
		d.skip--
		return
	}
	for began := time.Now(); time.Since(began) < lingerTime; {
		if c.ready() {
			d.vain = 0
			return
		}
		// Whoever else wants this processor goes first.
		_, _, _ = syscall.RawSyscall(unix.SYS_SCHED_YIELD, 0, 0, 0)
	}
	d.vain = min(2*d.vain+1, mostVain)
	d.skip = d.vain
}

// ready says, without waiting, that read will not wait. It may, when the request is taken back in between.
func (c conn) ready() bool {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(c.fd), Events: unix.POLLIN}}, 0)
	return n > 0 && err == nil
}

// dispatch answers the request in sl, or parks it with its slot and says so.
func (s *Server) dispatch(w *scratch, sl slot) (parked bool) {
	h := as[fuse.InHeader](sl.buf)
	req := sl.buf[:min(int(h.Length), len(sl.buf))]
	unique := h.Unique
	if h.Opcode == opRead {
		if in := as[fuse.ReadIn](req); in != nil {
			return s.read(w, sl, in)
		}
	}
	s.stats.requests.Add(1)
	switch h.Opcode {
	case opForget, opBatchForget:
		return false // there is nothing to forget, and no reply
	case opInterrupt:
		if in := as[fuse.InterruptIn](req); in != nil {
			s.interrupt(w, unique, in.Unique)
		}
		return false
	case opDestroy:
		s.reply(w, unique, nil)
		return false
	case opInit:
		s.send(w, unique, syscall.EIO) // was answered long ago
		return false
	}
	if s.pass != nil && (h.Opcode == opOpen || h.Opcode == opRelease) {
		s.openOrRelease(w, h)
		return false
	}
	if errno := refusal(h.Opcode); errno != 0 {
		s.send(w, unique, errno)
		return false
	}
	row, ok := s.table.Row(h.NodeId)
	if !ok && h.Opcode != opStatfs {
		s.send(w, unique, syscall.ESTALE)
		return false
	}
	body, errno := s.meta(w, h.Opcode, row, req)
	if errno != 0 {
		s.send(w, unique, errno)
		return false
	}
	if len(body) > 0 && unsafe.SliceData(body) != unsafe.SliceData(w.buf) {
		// Out of the mapped table: a page that is not there would have to be found while the kernel copies the reply. That
		// fails in a process that is being killed, and the kernel would make it an EIO.
		body = append(w.buf[:0], body...)
		w.buf = body
	}
	s.reply(w, unique, body)
	return false
}

// refusal is how operations end that a read-only tree without state has no answer to. ENOSYS makes the
// kernel do without them from then on: for OPEN, OPENDIR and what belongs to them this is the quick way,
// for the rest it means the default.
func refusal(op uint32) syscall.Errno {
	switch op {
	case opLookup, opGetattr, opReadlink, opStatfs, opGetxattr, opListxattr, opReaddir, opReaddirplus, opLseek, opAccess:
		return 0
	case opSetattr, opSymlink, opMknod, opMkdir, opUnlink, opRmdir, opRename, opRename2, opLink, opCreate, opTmpfile,
		opWrite, opSetxattr, opRemovexattr, opFallocate:
		return syscall.EROFS
	default:
		return syscall.ENOSYS
	}
}

func (s *Server) meta(w *scratch, op uint32, row tree.Row, req []byte) ([]byte, syscall.Errno) {
	switch op {
	case opLookup:
		return s.lookup(w, row, cstring(req[inHeaderSize:]))
	case opGetattr:
		return s.getattr(w, row)
	case opReadlink:
		if t := s.table.Readlink(row); t != nil {
			return t, 0
		}
		return nil, syscall.EINVAL
	case opReaddir, opReaddirplus:
		in := as[fuse.ReadIn](req)
		if in == nil {
			return nil, syscall.EINVAL
		}
		return s.readdir(w, row, in.Offset, int(in.Size), op == opReaddirplus)
	case opGetxattr, opListxattr:
		if !s.xattrs && op == opGetxattr {
			return nil, syscall.ENOSYS // the kernel asks no more; of a list it would say that there cannot be one, and tar warns of each file
		}
		in := as[fuse.GetXAttrIn](req)
		if in == nil {
			return nil, syscall.EINVAL
		}
		if op == opListxattr {
			return s.listxattr(w, row, int(in.Size))
		}
		return s.getxattr(w, row, cstring(req[inHeaderSize+8:]), int(in.Size))
	case opLseek:
		in := as[fuse.LseekIn](req)
		if in == nil {
			return nil, syscall.EINVAL
		}
		return s.lseek(w, row, int64(in.Offset), in.Whence)
	case opStatfs:
		return s.statfs(w)
	case opAccess:
		in := as[fuse.AccessIn](req)
		if in == nil || in.Mask&2 != 0 {
			return nil, syscall.EROFS
		}
		return nil, 0 // default_permissions: the kernel has checked
	}
	return nil, syscall.ENOSYS
}
