package connlimit

import (
	"io"
	"net"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestAtMost fills a listener's places: who comes then is sent away at once, and who leaves makes room.
func TestAtMost(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root, whose connections have no per-user limit")
	}
	below, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := AtMost(below, 2)
	defer l.Close()
	taken := make(chan net.Conn, 3)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			taken <- c
		}
	}()
	dial := func() net.Conn {
		t.Helper()
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return c
	}
	dial()
	dial()
	first, second := <-taken, <-taken
	defer second.Close()
	away := dial()
	away.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := away.Read(make([]byte, 1)); err == nil || err != io.EOF && err.(net.Error).Timeout() {
		t.Errorf("the third is kept: %v", err)
	}
	first.Close()
	first.Close() // makes room once
	dial()
	(<-taken).Close()
}

// TestShares has one user take all that he can get: there is room for others.
func TestShares(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root")
	}
	for _, addr := range []string{"127.0.0.1:0", "[::1]:0"} {
		below, err := net.Listen("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer below.Close()
		l := AtMost(below, 32)
		taken := make(chan net.Conn, 32)
		go func() {
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				taken <- c
			}
		}()
		as := func(uid int) net.Conn {
			t.Helper()
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			if _, err := unix.SetfsuidRetUid(uid); err != nil {
				t.Fatal(err)
			}
			defer unix.SetfsuidRetUid(0)
			c, err := net.Dial("tcp", l.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { c.Close() })
			return c
		}
		for range 4 {
			as(4711)
			defer (<-taken).Close()
		}
		away := as(4711)
		away.SetReadDeadline(time.Now().Add(time.Minute))
		if _, err := away.Read(make([]byte, 1)); err == nil || err != io.EOF && err.(net.Error).Timeout() {
			t.Errorf("%s: the fifth of one user is kept: %v", addr, err)
		}
		for _, uid := range []int{4712, 0, 0, 0, 0, 0} {
			as(uid)
			defer (<-taken).Close()
		}
	}
}
