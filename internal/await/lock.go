package await

import "sync"

// A Mutex is a lock that may be held across a request or a sleep. Its waiters block on a channel: a goroutine that waits for a
// sync.Mutex or a sync.Once stops the clock of testing/synctest, so the holder would never finish. The zero value is unlocked.
type Mutex struct {
	create sync.Once
	held   chan struct{}
}

// Lock waits until m is free, and takes it.
func (m *Mutex) Lock() {
	m.create.Do(func() { m.held = make(chan struct{}, 1) })
	m.held <- struct{}{}
}

// Unlock releases m, which must be locked.
func (m *Mutex) Unlock() {
	select {
	case <-m.held:
	default:
		panic("await: unlock of an unlocked Mutex")
	}
}

// Once is sync.Once for a function that makes a request or sleeps. See Mutex.
type Once struct {
	mu   Mutex
	once sync.Once
}

// Do calls f if this is the first call, and otherwise waits until the first has returned.
func (o *Once) Do(f func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.once.Do(f)
}

// OnceFunc is sync.OnceFunc for a function that makes a request or sleeps. See Mutex.
func OnceFunc(f func()) func() {
	var mu Mutex
	once := sync.OnceFunc(f)
	return func() {
		mu.Lock()
		defer mu.Unlock()
		once()
	}
}

// OnceValue is OnceFunc for a function with a result.
func OnceValue[T any](f func() T) func() T {
	var result T
	once := OnceFunc(func() { result = f() })
	return func() T { once(); return result }
}

// OnceValues is OnceFunc for a function with two results.
func OnceValues[A, B any](f func() (A, B)) func() (A, B) {
	var a A
	var b B
	once := OnceFunc(func() { a, b = f() })
	return func() (A, B) { once(); return a, b }
}
