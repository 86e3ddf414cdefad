package peer

import (
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

// A meteredTransport counts what goes out.
type meteredTransport struct {
	memberlist.NodeAwareTransport
	bytes   *atomic.Int64
	packets atomic.Pointer[meteredTransport] // whose sockets send the packets: its own, or after a move its successor's
	streams chan net.Conn
	done    chan struct{}
	once    sync.Once
	wg      sync.WaitGroup
}

const udpHeaders = 28 // IPv4

func metered(t memberlist.NodeAwareTransport, sent *atomic.Int64) *meteredTransport {
	m := &meteredTransport{NodeAwareTransport: t, bytes: sent, streams: make(chan net.Conn), done: make(chan struct{})}
	m.packets.Store(m)
	m.wg.Go(func() { // ended by Shutdown
		for {
			select {
			case c := <-t.StreamCh():
				select {
				case m.streams <- &meteredConn{c, m}:
				case <-m.done:
					c.Close()
					return
				}
			case <-m.done:
				return
			}
		}
	})
	return m
}

func (m *meteredTransport) WriteTo(b []byte, addr string) (time.Time, error) {
	m.bytes.Add(int64(len(b)) + udpHeaders)
	return m.packets.Load().NodeAwareTransport.WriteTo(b, addr)
}

func (m *meteredTransport) WriteToAddress(b []byte, addr memberlist.Address) (time.Time, error) {
	m.bytes.Add(int64(len(b)) + udpHeaders)
	return m.packets.Load().NodeAwareTransport.WriteToAddress(b, addr)
}

func (m *meteredTransport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return m.meter(m.NodeAwareTransport.DialTimeout(addr, timeout))
}

func (m *meteredTransport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return m.meter(m.NodeAwareTransport.DialAddressTimeout(addr, timeout))
}

func (m *meteredTransport) meter(c net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	return &meteredConn{c, m}, nil
}

func (m *meteredTransport) StreamCh() <-chan net.Conn { return m.streams }

func (m *meteredTransport) Shutdown() error {
	err := m.NodeAwareTransport.Shutdown()
	m.once.Do(func() { close(m.done) })
	m.wg.Wait()
	return err
}

type meteredConn struct {
	net.Conn
	m *meteredTransport
}

func (c *meteredConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.m.bytes.Add(int64(n))
	return n, err
}
