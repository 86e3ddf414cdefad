package peer

import (
	"context"
	"net"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/muster-hpc/muster/internal/seam"
)

// A socketsTransport carries gossip over sockets that a test has replaced.
type socketsTransport struct {
	sockets     seam.Sockets
	listener    net.Listener
	stopPackets func()
	packets     chan *memberlist.Packet
	streams     chan net.Conn
	ctx         context.Context // ends with Shutdown
	cancel      context.CancelFunc
}

func newSocketsTransport(sockets seam.Sockets, addr string) (*socketsTransport, error) {
	l, err := sockets.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	t := &socketsTransport{sockets: sockets, listener: l, packets: make(chan *memberlist.Packet, 256), streams: make(chan net.Conn)}
	t.stopPackets, err = sockets.ListenPackets(t.addr(), t.receive)
	if err != nil {
		l.Close()
		return nil, err
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	go t.accept()
	return t, nil
}

func (t *socketsTransport) addr() string { return t.listener.Addr().String() }

func (t *socketsTransport) receive(from net.Addr, packet []byte) {
	select {
	case t.packets <- &memberlist.Packet{Buf: packet, From: from, Timestamp: time.Now()}:
	default: // a full socket buffer
	}
}

func (t *socketsTransport) accept() {
	for {
		c, err := t.listener.Accept()
		if err != nil {
			return
		}
		select {
		case t.streams <- c:
		case <-t.ctx.Done():
			c.Close()
		}
	}
}

func (t *socketsTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }
func (t *socketsTransport) StreamCh() <-chan net.Conn           { return t.streams }

func (t *socketsTransport) FinalAdvertiseAddr(ip string, port int) (net.IP, int, error) {
	return net.ParseIP(ip), port, nil
}

func (t *socketsTransport) WriteTo(packet []byte, addr string) (time.Time, error) {
	if t.ctx.Err() != nil {
		return time.Time{}, net.ErrClosed
	}
	t.sockets.SendPacket(t.addr(), addr, packet)
	return time.Now(), nil
}

func (t *socketsTransport) WriteToAddress(packet []byte, to memberlist.Address) (time.Time, error) {
	return t.WriteTo(packet, to.Addr)
}

func (t *socketsTransport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return seam.Dial(t.ctx, t.sockets, &net.Dialer{Timeout: timeout}, "tcp", addr)
}

func (t *socketsTransport) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return t.DialTimeout(to.Addr, timeout)
}

func (t *socketsTransport) Shutdown() error {
	t.cancel()
	t.stopPackets()
	return t.listener.Close()
}
