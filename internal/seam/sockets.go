package seam

import (
	"context"
	"net"
)

// Sockets replaces the kernel's sockets for one node. A nil value stands for the kernel's.
type Sockets interface {
	Listen(network, addr string) (net.Listener, error)
	Dial(ctx context.Context, network, addr string) (net.Conn, error)
	// ListenPackets calls receive for each datagram that arrives at addr, until stop is called. receive must not block.
	ListenPackets(addr string, receive func(from net.Addr, packet []byte)) (stop func(), err error)
	// SendPacket sends a copy of a datagram, which may be lost.
	SendPacket(from, to string, packet []byte)
}

// Connect returns both ends of a new connection between two named nodes.
type Connect func(ctx context.Context, from, to string) (dialed, accepted net.Conn, err error)

// InProcess is a connection whose other end is in this process.
type InProcess interface{ BothEndsInProcess() }

// Listen is net.Listen on s.
func Listen(s Sockets, network, addr string) (net.Listener, error) {
	if s == nil {
		return net.Listen(network, addr)
	}
	return s.Listen(network, addr)
}

// Dial is d.DialContext on s. Replaced sockets use only the dialer's Timeout.
func Dial(ctx context.Context, s Sockets, d *net.Dialer, network, addr string) (net.Conn, error) {
	if s == nil {
		return d.DialContext(ctx, network, addr)
	}
	if d.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, d.Timeout)
		defer cancel()
	}
	return s.Dial(ctx, network, addr)
}

type socketsKey struct{}

// WithSockets passes s to a function that has no struct to hold a Slot.
func WithSockets(ctx context.Context, s Sockets) context.Context {
	return context.WithValue(ctx, socketsKey{}, s)
}

// SocketsIn returns what WithSockets has put into ctx, or nil.
func SocketsIn(ctx context.Context) Sockets {
	s, _ := ctx.Value(socketsKey{}).(Sockets)
	return s
}
