package lazyfs

import (
	"testing"
	"time"
)

// Who reads a copy in order keeps the loop at the device, however often it waits for the disk. The next one is let in when one wait lasts from one look
// to the next.
func TestLetIn(t *testing.T) {
	s := &Server{}
	d := &s.devLock
	d.watchdog = time.AfterFunc(time.Hour, func() {})
	defer d.watchdog.Stop()
	d.diskFast.Store(true)
	d.Lock()
	w := &scratch{holdsDevice: true}
	read := &miss{n: 128 << 10}
	stay := func() {
		t.Helper()
		if !s.beginLockedRead(w, read) {
			t.Fatalf("a read at %d, where the last one ended, leaves the device", read.off)
		}
		read.off += read.n
	}
	for range 3 {
		stay()
		s.preemptLockedRead()
		s.endLockedRead(w)
		if !w.holdsDevice {
			t.Fatal("the next loop was let in although none had to wait long")
		}
	}
	stay()
	s.preemptLockedRead()
	s.preemptLockedRead()
	if s.endLockedRead(w); w.holdsDevice || !d.TryLock() {
		t.Fatal("the next loop is not let in while this one waits")
	}
	w.holdsDevice = true
	stay() // it is watched again
	if !d.armed.Load() {
		t.Error("nobody looks whether this one waits long")
	}
}
