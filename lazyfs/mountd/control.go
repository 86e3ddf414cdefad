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

// The control socket of a mount is held by its parent: an abstract one, so that it ends with its holder. Its name begins with
// the device number of the mount, which no other mount of this kernel has, and ends at random: any user may take a name that he
// can tell beforehand. Whoever asks finds it among the kernel's sockets. Root and the mount's own user may ask:
//
//	upgrade   with a descriptor of a program: answered by ready, or by refused and why
//	keep      answered by kit, with the mount's descriptors but life, and its program
//	tie       answered by ready; from then on the mount ends when the connection does, unless free was said on it (tie.go)
//
// Who asks sends one packet and gets one.

// controlName is how the name of a mount's control socket begins, as package net writes abstract ones.
func controlName(c lazyfs.Connection) string {
	return fmt.Sprintf("@muster-mount-%d-%d", c.Major, c.Minor)
}

// controlNames are the sockets that may be a mount's: its own, and those of users who pretend to be it.
func controlNames(c lazyfs.Connection) (names []string, err error) {
	b, err := os.ReadFile("/proc/net/unix")
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(b)) {
		_, rest, ok := strings.Cut(strings.TrimSpace(line), controlName(c))
		if ok && (rest == "" || rest[0] == '-') { // without a random part: of a muster before they had one
			names = append(names, controlName(c)+rest)
		}
	}
	return names, nil
}

// askWait bounds how long somebody who connects may take to ask, and to take the answer.
const askWait = 5 * time.Second

// An asker is somebody who asked at the control socket, and what he asked.
type asker struct {
	conn  *pipe
	m     message
	files []*os.File
}

// reply answers, once.
func (a *asker) reply(m message, files ...*os.File) {
	a.conn.wait(askWait)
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
				if a := ask(c); a != nil {
					p.events <- event{ask: a}
				}
			}()
		}
	}()
}

// ask reads what somebody who may ask wants; nil when it is nothing.
func ask(c *net.UnixConn) *asker {
	a := &asker{conn: &pipe{f: c}}
	uid, err := peer(a.conn)
	if err == nil && uid != 0 && uid != uint32(os.Geteuid()) {
		err = unix.EPERM
	}
	if err == nil {
		a.conn.wait(askWait)
		a.m, a.files, err = a.conn.read()
		a.conn.wait(0)
	}
	if err != nil {
		c.Close()
		return nil
	}
	return a
}

// peer is the user at the other end.
func peer(p *pipe) (uid uint32, err error) {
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

func (p *parent) answer(a *asker) {
	switch a.m.Kind {
	case kindKeep:
		exe, err := program()
		if err != nil {
			a.reply(message{Kind: kindRefused, Error: err.Error()})
			return
		}
		k := *p.kit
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

// request asks the parent of the mount on dir.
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

// request sends one packet to the parent of the mount on dir and gives its answer.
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

// dial connects to a mount's parent, and to nobody who pretends to be it.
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
			if uid, err = peer(&pipe{f: c}); err == nil && (uid == 0 || uid == uint32(os.Geteuid())) {
				return c, nil
			}
			err = errors.Join(err, fmt.Errorf("its control socket belongs to another user (UID %d)", uid))
			c.Close()
		}
		if time.Now().After(end) {
			return nil, err
		}
		select {
		case <-time.After(20 * time.Millisecond): // its parent may be just being replaced
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// Upgrade has the processes of the mount on dir replaced by processes of this program, while it is in use. When this
// program cannot read what the mount is made of it stays as it is, and the error says why.
func Upgrade(ctx context.Context, dir string) error {
	dir, err := resolve(dir)
	if err != nil {
		return err
	}
	exe, err := program()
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
