package registry

import "net"

// A Reporter is the part of testing.TB that Tripwire uses.
type Reporter interface {
	Errorf(format string, args ...any)
	Cleanup(func())
}

// Tripwire listens on addr until the test ends, and fails the test if anything connects. It returns the bound address.
// Tests of address guards aim the product at it, so that a broken guard reaches nothing but the test.
func Tripwire(t Reporter, addr string) (string, error) {
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return "", err
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			t.Errorf("%s connected to the forbidden address %s", c.RemoteAddr(), l.Addr())
			c.Close()
		}
	}()
	t.Cleanup(func() {
		l.Close()
		<-done
	})
	return l.Addr().String(), nil
}
