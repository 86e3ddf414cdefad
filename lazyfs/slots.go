package lazyfs

import (
	"encoding/binary"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Slots is the memory into which requests are read from the device, and where they stay until they are answered. If it
// is shared with another process (NewSharedSlots), the requests survive the death of a server, and the next server
// answers them. Recovery does not depend on the kernel resending requests.
//
// A slot has no state besides the request: the length in its header is nonzero only while the request is unanswered. If
// a server dies between replying and clearing the slot, the next one replies again. The kernel rejects that reply with
// ENOENT, because request IDs are never reused.
type Slots struct {
	mem       []byte
	size      int
	private   bool
	answered  *atomic.Uint64 // replies that the kernel accepted, from all servers of the mount
	highWater *atomic.Uint64 // slots from here on have never been used

	mu   sync.Mutex
	free []uint32 // last in, first out, so that few pages are ever touched
}

// SlotCount is the number of unanswered requests that can survive a server's death. Further requests are held in
// private memory; if the server dies, their callers block until the mount ends.
const SlotCount = 8192

// SlotsSize is the size in bytes of the memory that NewSharedSlots needs. Pages that never held a request cost nothing.
// The slots are followed by a page with two uint64 values in native byte order: the number of answered requests, and
// the number of slots ever used.
const SlotsSize = slotsBytes + 4096

// SlotsVersion changes with the layout of that memory. A server must not use memory of another version.
const SlotsVersion = 1

const (
	slotsBytes    = SlotCount * minReadBuffer
	answeredWord  = slotsBytes
	highWaterWord = slotsBytes + 8
)

// NewSharedSlots uses mem, which must be shared by all servers that a mount ever has: zero at first, of
// SlotsSize bytes, aligned to a page.
func NewSharedSlots(mem []byte) (*Slots, error) {
	if len(mem) != SlotsSize {
		return nil, fmt.Errorf("shared memory has %d bytes, not %d", len(mem), SlotsSize)
	}
	s := &Slots{
		mem: mem, size: minReadBuffer,
		answered: (*atomic.Uint64)(unsafe.Pointer(&mem[answeredWord])), highWater: (*atomic.Uint64)(unsafe.Pointer(&mem[highWaterWord])),
	}
	used := s.used()
	for i := uint32(SlotCount); i > 0; i-- {
		if i > used || s.length(i-1) == 0 {
			s.free = append(s.free, i-1)
		}
	}
	return s, nil
}

// used returns the number of slots ever used. Scanning the others would needlessly allocate their pages.
func (s *Slots) used() uint32 { return uint32(min(s.highWater.Load(), SlotCount)) }

// AnsweredIn returns the number of requests answered by all servers that have shared the slots in memory.
func AnsweredIn(memory io.ReaderAt) (uint64, error) {
	var b [8]byte
	if _, err := memory.ReadAt(b[:], answeredWord); err != nil {
		return 0, fmt.Errorf("memory for requests: %w", err)
	}
	return binary.NativeEndian.Uint64(b[:]), nil
}

func newPrivateSlots() (*Slots, error) {
	mem, err := unix.Mmap(-1, 0, SlotsSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, fmt.Errorf("memory for requests: %w", err)
	}
	s, err := NewSharedSlots(mem)
	if err == nil {
		s.private = true
	}
	return s, err
}

// unmap frees the memory of private slots, which must not be used afterwards.
func (s *Slots) unmap() {
	if s.private {
		_ = unix.Munmap(s.mem)
		s.mem = nil
	}
}

// A slot holds one request. Index noSlot marks one in private memory.
type slot struct {
	index uint32
	buf   []byte
}

const noSlot = ^uint32(0)

func (s *Slots) at(i uint32) slot {
	off := int(i) * s.size
	return slot{index: i, buf: s.mem[off : off+s.size : off+s.size]}
}

func (s *Slots) length(i uint32) uint32 {
	b := s.mem[int(i)*s.size:]
	return uint32(b[0]) | uint32(b[1])<<8 | uint32(b[2])<<16 | uint32(b[3])<<24
}

// take returns a free slot whose header is zero.
func (s *Slots) take() slot {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := len(s.free)
	if n == 0 {
		return slot{index: noSlot, buf: make([]byte, s.size)}
	}
	i := s.free[n-1]
	s.free = s.free[:n-1]
	if s.highWater.Load() <= uint64(i) {
		s.highWater.Store(uint64(i) + 1)
	}
	sl := s.at(i)
	// Touch the page before the kernel copies a request into it. A page fault during that copy fails in a process that is
	// being killed, and the kernel would fail the request with EIO.
	sl.clear()
	return sl
}

// clear forgets the request in sl, which was answered; sl can be read into again.
func (sl slot) clear() { clear(sl.buf[:inHeaderSize]) }

// put clears sl and gives it back.
func (s *Slots) put(sl slot) {
	sl.clear()
	if sl.index == noSlot {
		return
	}
	s.mu.Lock()
	s.free = append(s.free, sl.index)
	s.mu.Unlock()
}

// unanswered returns the slots that hold requests from a previous server. It is called once, before any take.
func (s *Slots) unanswered() []slot {
	var l []slot
	for i := range s.used() {
		if s.length(i) != 0 {
			l = append(l, s.at(i))
		}
	}
	return l
}
