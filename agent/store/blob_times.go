package store

import (
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// touch records the time of last use, at most once a second.
func (f *file) touch() {
	now := time.Now().UnixNano()
	last := f.used.Load()
	if now-last < touchEvery || !f.used.CompareAndSwap(last, now) {
		return
	}
	if !f.plain() && f.unmodified() {
		f.markUnmodified()
	} else {
		setTimes(f.tail, now)
	}
}

// MarkUnmodified makes Unmodified true, for all processes. It seals a plain blob, which must have been verified.
func (b *Blob) MarkUnmodified() {
	if b.acquireMapping() {
		defer b.releaseMapping()
		b.file.markUnmodified()
	}
}

// Unmodified reports whether nothing, not even another program, has written to the blob's file since MarkUnmodified.
// It can be false without a write, but does not detect corruption by the disk.
func (b *Blob) Unmodified() bool {
	if !b.acquireMapping() {
		return false
	}
	defer b.releaseMapping()
	return b.file.unmodified()
}

// markUnmodified sets the modification time and records it in the header. Any write makes the two differ.
func (f *file) markUnmodified() {
	if f.plain() {
		f.seal()
		return
	}
	now := time.Now().Truncate(time.Microsecond).UnixNano()
	if catchFault(func() { atomic.StoreUint64(f.field(markOffset), uint64(now)) }) == nil { // before setTimes, because this store changes the modification time
		setTimes(f.f, now)
	}
}

func (f *file) unmodified() (is bool) {
	if f.plain() {
		return f.sealed()
	}
	var st unix.Stat_t
	if unix.Fstat(int(f.f.Fd()), &st) == nil {
		_ = catchFault(func() { is = atomic.LoadUint64(f.field(markOffset)) == uint64(st.Mtim.Nano()) })
	}
	return is
}

// setTimes sets the modification time, which determines the eviction order, to now.
func setTimes(f *os.File, now int64) {
	tv := unix.NsecToTimeval(now)
	unix.Futimes(int(f.Fd()), []unix.Timeval{tv, tv}) // a failure only affects the order of eviction
}
