package parallelfs

import (
	"sync"
	"sync/atomic"
)

// A User counts and delays the requests of one user ID. Tests with different users can thus share a file system.
type User struct {
	bytes, delayed atomic.Int64
	pause          atomic.Pointer[pause] // nil unless the user is paused
}

// Requests is a set of kinds of requests.
type Requests int

// The kinds of requests that Pause can delay.
const (
	Reads Requests = 1 << iota
	Listings
)

type pause struct {
	requests Requests
	resumed  chan struct{}
}

// User returns the User with the given ID.
func (f *FS) User(id int) *User {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.users[uint32(id)] == nil {
		f.users[uint32(id)] = new(User)
	}
	return f.users[uint32(id)]
}

// Bytes returns how many bytes the user has read.
func (u *User) Bytes() int64 { return u.bytes.Load() }

// Delayed returns how many of the user's requests have arrived during a pause.
func (u *User) Delayed() int { return int(u.delayed.Load()) }

// Pause makes the user's requests of the given kinds wait until resume is called.
func (u *User) Pause(requests Requests) (resume func()) {
	resumed := make(chan struct{})
	u.pause.Store(&pause{requests, resumed})
	return sync.OnceFunc(func() {
		u.pause.Store(nil)
		close(resumed)
	})
}

// admit waits for the end of a pause. It returns false if the kernel has interrupted the request first.
func (u *User) admit(kind Requests, interrupted <-chan struct{}) bool {
	p := u.pause.Load()
	if p == nil || p.requests&kind == 0 {
		return true
	}
	u.delayed.Add(1)
	select {
	case <-p.resumed:
		return true
	case <-interrupted:
		return false
	}
}
