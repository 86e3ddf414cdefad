package mountd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// The parent listens on the mount's control socket, which is abstract so that it disappears with the process. Its name
// starts with the mount's device number, which is unique on the node. It ends with a random suffix, because any user
// could bind a predictable name first. Clients find it in /proc/net/unix. Root and the mount's owner may send these
// requests:
//
//   - "upgrade" carries the descriptor of an executable. The reply is "ready", or "refused" with a reason.
//   - "keep" asks for the mount's descriptors. The reply, "kit", includes the executable and omits livenessW.
//   - "tie" makes the parent unmount when the connection closes, unless the client first sends "free" (tie.go). The
//     reply is "ready".
//
// Each request and each reply is one packet.

// controlName returns the prefix of a mount's control socket name, in package net's notation for abstract sockets.
func controlName(c lazyfs.Connection) string {
	return fmt.Sprintf("@muster-mount-%d-%d", c.Major, c.Minor)
}

// controlNames lists the candidates for a mount's control socket. They may include sockets of impostors.
func controlNames(c lazyfs.Connection) (names []string, err error) {
	b, err := os.ReadFile("/proc/net/unix")
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(b)) {
		_, rest, ok := strings.Cut(strings.TrimSpace(line), controlName(c))
		if ok && (rest == "" || rest[0] == '-') { // older versions of muster add no random suffix
			names = append(names, controlName(c)+rest)
		}
	}
	return names, nil
}

// controlTimeout limits how long a client may take to send its request, and to receive the reply.
const controlTimeout = 5 * time.Second

// A controlRequest is a request from the control socket, with the connection for the reply.
type controlRequest struct {
	conn  *pipe
	m     message
	files []*os.File
}

// reply sends the reply, and closes the connection and the request's files.
func (a *controlRequest) reply(m message, files ...*os.File) {
	a.conn.setTimeout(controlTimeout)
	_ = a.conn.write(m, files...)
	a.conn.Close()
	closeAll(a.files)
}

// listen opens the control socket.
func (p *parent) listen() {
	l, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: controlName(p.st.Conn) + "-" + rand.Text(), Net: "unixpacket"})
	if err != nil {
		p.log.Warn("no control socket: the mount cannot be upgraded or supervised", "error", err)
		return
	}
	p.control = l
	go func() {
		for {
			c, err := l.AcceptUnix()
			if err != nil {
				return // closed
			}
			go func() {
				if a := readControlRequest(c); a != nil {
					p.events <- event{control: a}
				}
			}()
		}
	}()
}

// readControlRequest authorizes the client and reads its request. On failure it closes c and returns nil.
func readControlRequest(c *net.UnixConn) *controlRequest {
	a := &controlRequest{conn: &pipe{f: c}}
	uid, err := peerUID(a.conn)
	if err == nil && uid != 0 && uid != uint32(os.Geteuid()) {
		err = unix.EPERM
	}
	if err == nil {
		a.conn.setTimeout(controlTimeout)
		a.m, a.files, err = a.conn.read()
		a.conn.setTimeout(0)
	}
	if err != nil {
		c.Close()
		return nil
	}
	return a
}

// peerUID returns the UID of the process at the other end of p.
func peerUID(p *pipe) (uid uint32, err error) {
	c, err := p.f.SyscallConn()
	if err != nil {
		return 0, err
	}
	var cred *unix.Ucred
	if e := c.Control(func(fd uintptr) { cred, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED) }); e != nil {
		return 0, e
	}
	if err != nil {
		return 0, err
	}
	return cred.Uid, nil
}

func (p *parent) handleControl(a *controlRequest) {
	switch a.m.Kind {
	case kindKeep:
		exe, err := openExecutable()
		if err != nil {
			a.reply(message{Kind: kindRefused, Error: err.Error()})
			return
		}
		k := *p.fds
		k.exe = exe
		m := message{Kind: kindKit}
		var files []*os.File
		m.Files, files = k.pack(true)
		a.reply(m, files...)
		exe.Close()
	case kindUpgrade:
		if err := p.beginUpgrade(a); err != nil {
			a.reply(message{Kind: kindRefused, Error: err.Error()})
		}
	case kindTie:
		closeAll(a.files)
		p.tieTo(a.conn)
	default:
		a.reply(message{Kind: kindRefused, Error: fmt.Sprintf("unknown request %q", a.m.Kind)})
	}
}

// request sends a control request to the parent of the mount on dir and returns the reply.
func request(ctx context.Context, dir string, m message, files ...*os.File) (got message, with []*os.File, err error) {
	p, err := connect(ctx, dir)
	if err != nil {
		return got, nil, err
	}
	defer p.Close()
	return p.request(ctx, dir, m, files...)
}

// connect connects to the parent of the mount on dir.
func connect(ctx context.Context, dir string) (*pipe, error) {
	conn, err := lazyfs.Mounted(dir)
	if err != nil {
		return nil, err
	}
	c, err := dial(ctx, conn)
	if err != nil {
		return nil, fmt.Errorf("%s: the mount is not responding (it is dead, too old, or in another network namespace): %w", dir, err)
	}
	return &pipe{f: c}, nil
}

// request sends one packet to the parent of the mount on dir and returns the reply.
func (p *pipe) request(ctx context.Context, dir string, m message, files ...*os.File) (got message, with []*os.File, err error) {
	stop := context.AfterFunc(ctx, func() { _ = p.f.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	if err := p.write(m, files...); err != nil {
		return got, nil, err
	}
	if got, with, err = p.read(); err != nil {
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		return got, nil, fmt.Errorf("%s: its mount: %w", dir, err)
	}
	if got.Kind == kindRefused {
		closeAll(with)
		return got, nil, fmt.Errorf("%s: refused: %s", dir, got.Error)
	}
	return got, with, nil
}

// dial connects to a mount's control socket. To exclude impostors, it accepts only sockets of root or the current user.
func dial(ctx context.Context, conn lazyfs.Connection) (*net.UnixConn, error) {
	for end := time.Now().Add(2 * time.Second); ; {
		names, err := controlNames(conn)
		if err != nil {
			return nil, err
		}
		err = unix.ECONNREFUSED
		for _, name := range names {
			if ctx.Err() != nil {
				break
			}
			var c *net.UnixConn
			if c, err = net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: name, Net: "unixpacket"}); err != nil {
				continue
			}
			var uid uint32
			if uid, err = peerUID(&pipe{f: c}); err == nil && (uid == 0 || uid == uint32(os.Geteuid())) {
				return c, nil
			}
			err = errors.Join(err, fmt.Errorf("its control socket belongs to another user (UID %d)", uid))
			c.Close()
		}
		if time.Now().After(end) {
			return nil, err
		}
		select {
		case <-time.After(20 * time.Millisecond): // the parent may be restarting
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// Upgrade replaces the processes of the mount on dir with processes of this executable, while the mount is in use. If
// this version cannot read the mount's state, the old processes keep running and the error gives the reason.
func Upgrade(ctx context.Context, dir string) error {
	dir, err := resolve(dir)
	if err != nil {
		return err
	}
	exe, err := openExecutable()
	if err != nil {
		return err
	}
	defer exe.Close()
	got, files, err := request(ctx, dir, message{Kind: kindUpgrade}, exe)
	closeAll(files)
	if err == nil && got.Kind != kindReady {
		err = fmt.Errorf("%s: unexpected reply %q from the mount", dir, got.Kind)
	}
	return err
}
