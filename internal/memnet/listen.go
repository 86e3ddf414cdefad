package memnet

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"syscall"
)

type address string

func (address) Network() string  { return "memory" }
func (a address) String() string { return string(a) }

type listener struct {
	host    *Host
	addr    address
	backlog []net.Conn
	changed sync.Cond
	closed  bool
}

// Listen accepts connections at addr, which is any string. A port of 0 is replaced by a new one.
func (h *Host) Listen(_, addr string) (net.Listener, error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if ip, anyPort := strings.CutSuffix(addr, ":0"); anyPort {
		n.lastPort++
		addr = fmt.Sprint(ip, ":", n.lastPort)
	}
	if old := n.listeners[addr]; old != nil && !old.closed {
		return nil, opError("listen", address(addr), syscall.EADDRINUSE)
	}
	l := &listener{host: h, addr: address(addr), changed: sync.Cond{L: &n.mu}}
	n.listeners[addr] = l
	return l, nil
}

// Dial connects to the listener at addr. An address that has never had a listener is refused without delay.
func (h *Host) Dial(ctx context.Context, _, addr string) (net.Conn, error) {
	l := h.net.listenerAt(addr)
	if l == nil {
		return nil, opError("dial", address(addr), syscall.ECONNREFUSED)
	}
	dialed, accepted, err := h.net.connect(ctx, h, l.host, l.addr)
	if err != nil {
		return nil, opError("dial", l.addr, err)
	}
	err = h.net.listenerAt(addr).enqueue(accepted) // the server may have restarted meanwhile
	if err != nil {
		dialed.Close()
		accepted.Close()
		return nil, opError("dial", l.addr, err)
	}
	return dialed, nil
}

// listenerAt returns the latest listener at an address, even if it is closed, or nil.
func (n *Network) listenerAt(addr string) *listener {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.listeners[addr]
}

func (l *listener) enqueue(c net.Conn) error {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()
	if l.closed {
		return syscall.ECONNREFUSED
	}
	l.backlog = append(l.backlog, c)
	l.changed.Signal()
	return nil
}

func (l *listener) Addr() net.Addr { return l.addr }

func (l *listener) Accept() (net.Conn, error) {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()
	for len(l.backlog) == 0 {
		if l.closed {
			return nil, opError("accept", l.addr, net.ErrClosed)
		}
		l.changed.Wait()
	}
	c := l.backlog[0]
	l.backlog = l.backlog[1:]
	return c, nil
}

func (l *listener) Close() error {
	l.changed.L.Lock()
	pending := l.backlog
	l.closed, l.backlog = true, nil
	l.changed.Broadcast()
	l.changed.L.Unlock()
	for _, c := range pending {
		c.Close()
	}
	return nil
}
