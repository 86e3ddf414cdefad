package lazyfs

import (
	"fmt"
	"math/bits"
	"sync"

	"golang.org/x/sys/unix"
)

// A pool allocates large buffers outside the Go heap, so that memory use follows the budgets and not the timing of
// garbage collections. Free buffers beyond maxFree are unmapped immediately.
type pool struct {
	maxFree int // bytes of free buffers to hold on to

	mu        sync.Mutex
	free      map[int][][]byte // by capacity
	freeBytes int              // bytes in free
	usedBytes int              // bytes handed out
}

// Capacities up to 16*bufferGrain are multiples of bufferGrain. Above that, there are eight size classes per power of
// two. Buffers smaller than bufferGrain come from the Go heap, because a mapping for each would cost more than it
// saves.
const (
	bufferGrain = 64 << 10
	smallGrain  = 4 << 10
)

// sizeClass returns the capacity of a buffer for n bytes. For large n, it exceeds n by at most an eighth.
func sizeClass(n int) int {
	if n <= bufferGrain-smallGrain {
		return (n + smallGrain - 1) &^ (smallGrain - 1)
	}
	if n <= 16*bufferGrain {
		return (n + bufferGrain - 1) / bufferGrain * bufferGrain
	}
	grain := 1 << (bits.Len(uint(n-1)) - 4)
	return (n + grain - 1) &^ (grain - 1)
}

func newPool(keep int) *pool { return &pool{maxFree: keep, free: map[int][][]byte{}} }

// get returns an uninitialized buffer of n > 0 bytes. Its capacity is sizeClass(n), or up to a quarter more.
func (p *pool) get(n int) ([]byte, error) {
	c := sizeClass(n)
	if c < bufferGrain {
		p.mu.Lock()
		p.usedBytes += c
		p.mu.Unlock()
		return make([]byte, n, c), nil
	}
	b := p.takeFree(c)
	if b != nil && (len(b) < c || len(b) > c+c/4) {
		other, err := unix.Mremap(b, c, unix.MREMAP_MAYMOVE)
		if err != nil {
			_ = unix.Munmap(b)
		}
		b = other
	}
	if b == nil {
		var err error
		if b, err = unix.Mmap(-1, 0, c, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS); err != nil {
			return nil, fmt.Errorf("memory for %d bytes: %w", n, err)
		}
	}
	p.mu.Lock()
	p.usedBytes += len(b)
	p.mu.Unlock()
	return b[:n], nil
}

// takeFree removes and returns the free buffer whose capacity is closest to c, or nil if there is none. Spans differ in
// size, and new memory costs a fault per page, so get resizes a buffer with mremap: only the added pages then fault.
func (p *pool) takeFree(c int) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	best := 0
	for k, l := range p.free {
		if len(l) > 0 && (best == 0 || abs(k-c) < abs(best-c)) {
			best = k
		}
	}
	if best == 0 {
		return nil
	}
	l := p.free[best]
	b := l[len(l)-1]
	p.free[best] = l[:len(l)-1]
	p.freeBytes -= best
	return b
}

func abs(n int) int { return max(n, -n) }

// put returns a buffer to the pool. It must not be used afterwards.
func (p *pool) put(b []byte) {
	if b == nil {
		return
	}
	b = b[:cap(b)]
	p.mu.Lock()
	p.usedBytes -= len(b)
	if len(b) < bufferGrain {
		p.mu.Unlock()
		return
	}
	if p.freeBytes+len(b) <= p.maxFree {
		p.free[len(b)] = append(p.free[len(b)], b)
		p.freeBytes += len(b)
		p.mu.Unlock()
		return
	}
	p.mu.Unlock()
	_ = unix.Munmap(b)
}

// trim gives all free buffers back to the system.
func (p *pool) trim() {
	p.mu.Lock()
	free := p.free
	p.free, p.freeBytes = map[int][][]byte{}, 0
	p.mu.Unlock()
	for _, l := range free {
		for _, b := range l {
			_ = unix.Munmap(b)
		}
	}
}

// zeros returns a zero-filled buffer whose pages have been written to. Untouched memory maps the kernel's zero page,
// which the kernel resolves on a slow path. That path fails in a process that is being killed, and readers would get
// EIO.
var zeros = sync.OnceValue(func() []byte {
	b := make([]byte, 64<<10)
	for i := range b {
		b[i] = 1
	}
	clear(b)
	return b
})

// bytes returns the total size of p's buffers, both free and in use.
func (p *pool) bytes() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return int64(p.freeBytes + p.usedBytes)
}
