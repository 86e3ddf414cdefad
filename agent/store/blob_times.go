package store

import (
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// touch notes the time of use, at most once a second.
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
	if b.enter() {
		defer b.exit()
		b.file.markUnmodified()
	}
}

// Unmodified reports whether nothing, not even another program, has written to the blob's file since MarkUnmodified.
// It can be false without a write, but does not detect corruption by the disk.
func (b *Blob) Unmodified() bool {
	if !b.enter() {
		return false
	}
	defer b.exit()
	return b.file.unmodified()
}

// markUnmodified sets the modification time and records it in the header. Any write makes the two differ.
func (f *file) markUnmodified() {
	if f.plain() {
		f.seal()
		return
	}
	now := time.Now().Truncate(time.Microsecond).UnixNano()
	if guard(func() { atomic.StoreUint64(f.field(markOffset), uint64(now)) }) == nil { // first, because it is a write
		setTimes(f.f, now)
	}
}

func (f *file) unmodified() (is bool) {
	if f.plain() {
		return f.sealed()
	}
	var st unix.Stat_t
	if unix.Fstat(int(f.f.Fd()), &st) == nil {
		_ = guard(func() { is = atomic.LoadUint64(f.field(markOffset)) == uint64(st.Mtim.Nano()) })
	}
	return is
}

// setTimes sets the modification time, by which eviction orders, to now.
func setTimes(f *os.File, now int64) {
	tv := unix.NsecToTimeval(now)
	unix.Futimes(int(f.Fd()), []unix.Timeval{tv, tv}) //nolint:errcheck // only the order of eviction depends on it
}
