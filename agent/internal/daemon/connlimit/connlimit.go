// Package connlimit limits the connections of a listener, in all and for each local user.
package connlimit

import (
	"encoding/binary"
	"net"
	"sync"

	"golang.org/x/sys/unix"
)

// AtMost takes n connections at once, an eighth of them from any one user of this host but root, and closes what comes beyond: a client that is sent away asks the
// registry itself, or comes again, and one that is kept waiting does neither.
func AtMost(l net.Listener, n int) net.Listener {
	return &bounded{Listener: l, most: n, share: max(1, n/8), by: map[int64]int{}}
}

type bounded struct {
	net.Listener
	most, share int

	mu  sync.Mutex
	all int
	by  map[int64]int // connections of each user, see userOf
}

func (b *bounded) Accept() (net.Conn, error) {
	for {
		conn, err := b.Listener.Accept()
		if err != nil {
			return nil, err
		}
		who := userOf(conn)
		if b.enter(who) {
			return &placed{Conn: conn, leave: sync.OnceFunc(func() { b.leave(who) })}, nil
		}
		_ = conn.Close()
	}
}

func (b *bounded) enter(who int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.all >= b.most || who > 0 && b.by[who] >= b.share {
		return false
	}
	b.all++
	b.by[who]++
	return true
}

func (b *bounded) leave(who int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.all--
	if b.by[who]--; b.by[who] == 0 {
		delete(b.by, who)
	}
}

// placed is a connection that holds a place until it is closed.
type placed struct {
	net.Conn
	leave func()
}

func (p *placed) Close() error {
	defer p.leave()
	return p.Conn.Close()
}

// userOf is the user at the other end of a connection from this host, as the kernel says (sock_diag(7)); -1: it does not know.
func userOf(conn net.Conn) int64 {
	client, ok1 := conn.RemoteAddr().(*net.TCPAddr)
	server, ok2 := conn.LocalAddr().(*net.TCPAddr)
	if !ok1 || !ok2 {
		return -1
	}
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return -1
	}
	defer unix.Close(fd)
	const (
		header = 16 // struct nlmsghdr
		socket = 48 // struct inet_diag_sockid
		uidAt  = header + 4 + socket + 12
	)
	here, there := client.AddrPort(), server.AddrPort()
	family := byte(unix.AF_INET6)
	if here.Addr().Unmap().Is4() {
		family = unix.AF_INET
	}
	native := binary.NativeEndian
	q := native.AppendUint32(nil, header+8+socket)
	q = native.AppendUint16(q, unix.SOCK_DIAG_BY_FAMILY)
	q = native.AppendUint16(q, unix.NLM_F_REQUEST)
	q = append(q, make([]byte, 8)...)
	q = append(q, family, unix.IPPROTO_TCP, 0, 0, 0xff, 0xff, 0xff, 0xff) // in any state
	q = binary.BigEndian.AppendUint16(q, here.Port())
	q = binary.BigEndian.AppendUint16(q, there.Port())
	for _, a := range [][]byte{here.Addr().Unmap().AsSlice(), there.Addr().Unmap().AsSlice()} {
		q = append(append(q, a...), make([]byte, 16-len(a))...)
	}
	q = append(q, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff) // on any interface, whatever its cookie is
	if err := unix.Sendto(fd, q, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return -1
	}
	answer := make([]byte, 4096)
	n, _, err := unix.Recvfrom(fd, answer, unix.MSG_DONTWAIT) // it is there when the question has been taken
	if err != nil || n < uidAt+4 || native.Uint16(answer[4:]) != unix.SOCK_DIAG_BY_FAMILY {
		return -1
	}
	return int64(native.Uint32(answer[uidAt:]))
}
