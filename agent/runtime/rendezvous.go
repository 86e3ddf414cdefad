package runtime

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// replyTimeout bounds the wait for another process on this node when no registry is involved.
	replyTimeout = time.Minute
	retryDelay   = 10 * time.Millisecond
)

// A rendezvous is an abstract Unix socket at which processes of one user meet. It disappears with its last listener,
// so there is nothing to clean up. Any user can reach it, so both sides check the UID of the other.
type rendezvous string

func rendezvousFor(kind, name string) rendezvous {
	return rendezvous(fmt.Sprintf("@muster/1/%d/%s/%.16x", os.Geteuid(), kind, sha256.Sum256([]byte(name))))
}

// meet returns the listening socket to the first process. The others get a connection and its first message.
func (r rendezvous) meet(ctx context.Context) (listener *os.File, w *wire, m message, err error) {
	for range replyTimeout / retryDelay {
		if listener, err = r.listen(); !errors.Is(err, unix.EADDRINUSE) {
			break
		}
		if w, err = r.dial(ctx); err == nil {
			if m, err = w.await(ctx); err == nil {
				break
			}
			_ = w.Close()
		}
		// The owner may be between bind and listen, busy, or exiting.
		if !errors.Is(err, unix.ECONNREFUSED) && !errors.Is(err, unix.EAGAIN) && !disconnected(err) {
			break
		}
		time.Sleep(retryDelay)
	}
	return listener, w, m, err
}

func (r rendezvous) listen() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("socket", err)
	}
	if err = unix.Bind(fd, &unix.SockaddrUnix{Name: string(r)}); err == nil {
		err = unix.Listen(fd, unix.SOMAXCONN)
	}
	if err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("listening on %s: %w", r, err)
	}
	return os.NewFile(uintptr(fd), string(r)), nil
}

func (r rendezvous) dial(ctx context.Context) (*wire, error) {
	c, err := new(net.Dialer).DialContext(ctx, "unix", string(r))
	if err != nil {
		return nil, err
	}
	w := &wire{c.(*net.UnixConn)}
	if !w.sameUser() {
		_ = w.Close()
		return nil, fmt.Errorf("socket %s belongs to another user", r)
	}
	return w, nil
}

func (w *wire) sameUser() bool { return int(w.peer().Uid) == os.Geteuid() }

// peer returns the credentials of the other side, or an invalid UID if they are unknown.
func (w *wire) peer() unix.Ucred {
	peer := unix.Ucred{Uid: math.MaxUint32}
	if raw, err := w.conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if c, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				peer = *c
			}
		})
	}
	return peer
}

// acceptEach calls handle for every connection of this user until l is closed.
func acceptEach(l net.Listener, handle func(*wire)) {
	for {
		c, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			time.Sleep(retryDelay) // out of descriptors
		} else if w := (&wire{c.(*net.UnixConn)}); w.sameUser() {
			handle(w)
		} else {
			_ = w.Close()
		}
	}
}

// A share is one process's part in keeping a namespace or a mount available. All members accept connections on the
// same socket and pass it on with the resource, so it does not matter which of them exits first.
type share struct {
	socket   *os.File
	listener net.Listener
}

// join makes this process a member. The first member gets no resource and has to create it.
func (r rendezvous) join(ctx context.Context) (s *share, resource *os.File, err error) {
	socket, w, m, err := r.meet(ctx)
	if err != nil {
		return nil, nil, err
	}
	if socket == nil {
		_ = w.Close()
		socket, resource = m.file(0), m.file(1)
	}
	l, err := net.FileListener(socket)
	if err != nil {
		closeFiles([]*os.File{socket, resource})
		return nil, nil, err
	}
	return &share{socket, l}, resource, nil
}

// serve hands the resource to new members until s is closed.
func (s *share) serve(open func() (*os.File, error)) {
	acceptEach(s.listener, func(w *wire) {
		defer w.Close() // without an answer, the newcomer tries again
		if resource, err := open(); err == nil {
			_ = w.send(message{}, s.socket, resource)
			_ = resource.Close()
		}
	})
}

// Close ends the membership. s may be nil.
func (s *share) Close() {
	if s != nil {
		_ = s.listener.Close()
		_ = s.socket.Close()
	}
}
