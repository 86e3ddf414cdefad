package memnet

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

// A conn is one end of a connection.
type conn struct {
	mu            *sync.Mutex // Network.mu
	writing       await.Mutex // keeps concurrent writes whole
	in, out       *stream
	local, remote address
}

func newConn(in, out *stream, local, remote address) *conn {
	return &conn{mu: &in.from.net.mu, in: in, out: out, local: local, remote: remote}
}

func (c *conn) LocalAddr() net.Addr  { return c.local }
func (c *conn) RemoteAddr() net.Addr { return c.remote }

// BothEndsInProcess implements seam.InProcess.
func (*conn) BothEndsInProcess() {}

func (c *conn) Read(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.in.read(p)
	return n, opError("read", c.remote, err)
}

func (c *conn) Write(p []byte) (int, error) {
	c.writing.Lock()
	defer c.writing.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.out.write(p)
	return n, opError("write", c.remote, err)
}

func (c *conn) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.in.closeReader()
	c.out.closeWriter()
	return nil
}

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}
func (c *conn) SetReadDeadline(t time.Time) error  { return c.setDeadline(&c.in.reader, t) }
func (c *conn) SetWriteDeadline(t time.Time) error { return c.setDeadline(&c.out.writer, t) }

func (c *conn) setDeadline(e *endpoint, t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	e.deadline = t
	e.changed.Broadcast()
	return nil
}

// opError wraps an error as package net does.
func opError(op string, at address, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	return &net.OpError{Op: op, Net: at.Network(), Addr: at, Err: err}
}

// An endpoint is the reading or the writing end of a stream. Callers of its methods hold Network.mu.
type endpoint struct {
	changed  sync.Cond
	deadline time.Time
	closed   bool
}

func (e *endpoint) err() error {
	switch {
	case e.closed:
		return net.ErrClosed
	case !e.deadline.IsZero() && !time.Now().Before(e.deadline):
		return os.ErrDeadlineExceeded
	}
	return nil
}

// wait returns after a change, or at the deadline.
func (e *endpoint) wait() {
	if !e.deadline.IsZero() {
		timer := time.AfterFunc(time.Until(e.deadline), func() {
			e.changed.L.Lock()
			defer e.changed.L.Unlock()
			e.changed.Broadcast()
		})
		defer timer.Stop()
	}
	e.changed.Wait()
}

func (e *endpoint) close() {
	e.closed = true
	e.changed.Broadcast()
}
