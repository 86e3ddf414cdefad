package mountd

import (
	"context"
	"errors"
	"fmt"
	"sync"
)

// A Tie has a mount end with this process, however that ends: the mount's parent unmounts when the connection between them is gone.
type Tie struct {
	dir  string
	conn *pipe
	// gone is closed when the mount does not hold to the tie any more: it has ended, or its parent was replaced by one that knows nothing of it.
	gone chan struct{}
	said chan message // the answer to Free
	once sync.Once
}

// TieTo ties the mount on dir to this process until Free is called. A second tie takes the place of the first.
func TieTo(ctx context.Context, dir string) (*Tie, error) {
	dir, err := resolve(dir)
	if err != nil {
		return nil, err
	}
	conn, err := connect(ctx, dir)
	if err != nil {
		return nil, err
	}
	got, files, err := conn.request(ctx, dir, message{Kind: kindTie})
	closeAll(files)
	if err == nil && got.Kind != kindReady {
		err = fmt.Errorf("%s: unexpected reply %q from the mount", dir, got.Kind)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	t := &Tie{dir: dir, conn: conn, gone: make(chan struct{}), said: make(chan message, 1)}
	go func() {
		defer close(t.gone)
		if m, files, err := conn.read(); err == nil {
			closeAll(files)
			t.said <- m
		}
	}()
	return t, nil
}

// Gone is closed when the tie does not hold any more.
func (t *Tie) Gone() <-chan struct{} { return t.gone }

// Free lets the mount go on by itself. After an error it may be ending.
func (t *Tie) Free(ctx context.Context) error {
	defer t.Close()
	if err := t.conn.write(message{Kind: kindFree}); err != nil {
		return err
	}
	select {
	case <-t.gone:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	select {
	case m := <-t.said:
		if m.Kind == kindReady {
			return nil
		}
	default:
	}
	return errors.New(t.dir + ": the mount is shutting down")
}

// Close ends the mount, unless it was set free.
func (t *Tie) Close() { t.once.Do(func() { _ = t.conn.Close() }) }

// tieTo has the mount end with who is at the other end of conn.
func (p *parent) tieTo(conn *pipe) {
	if conn.write(message{Kind: kindReady}) != nil {
		conn.Close()
		return
	}
	if p.tied != nil {
		p.tied.Close()
	}
	p.tied = conn
	go func() {
		m, files, err := conn.read()
		closeAll(files)
		p.events <- event{tied: conn, free: err == nil && m.Kind == kindFree}
	}()
}

// untie ends the mount, or lets it go on by itself.
func (p *parent) untie(from *pipe, free bool) error {
	defer from.Close()
	if from != p.tied {
		return nil
	}
	if !free {
		return errGone
	}
	p.tied = nil
	_ = from.write(message{Kind: kindReady})
	return nil
}
