package memnet

import (
	"bytes"
	"net"
	"sync"
	"syscall"
)

// A receiver is a bound datagram socket.
type receiver struct {
	host    *Host
	receive func(from net.Addr, packet []byte)
}

// ListenPackets calls receive for each datagram that arrives at addr, until stop is called. receive must not block or use the network.
func (h *Host) ListenPackets(addr string, receive func(from net.Addr, packet []byte)) (stop func(), err error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if _, bound := n.receivers[addr]; bound {
		return nil, opError("listen", address(addr), syscall.EADDRINUSE)
	}
	n.receivers[addr] = receiver{h, receive}
	return sync.OnceFunc(func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.receivers, addr)
	}), nil
}

// SendPacket sends a copy of a datagram. It is lost if nobody listens, or if a partition is in the way.
func (h *Host) SendPacket(from, to string, packet []byte) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	r, bound := n.receivers[to]
	if !bound || n.separated(h, r.host) {
		return
	}
	packet = bytes.Clone(packet)
	n.after(h.latencyTo(r.host), func() {
		if r, bound := n.receivers[to]; bound {
			r.receive(address(from), packet)
		}
	})
}
