package mountd

import (
	"context"
	"errors"
	"fmt"
	"sync"
)

// A Tie binds a mount to the lifetime of this process. The mount's parent unmounts when their connection closes, which
// happens even if this process is killed.
type Tie struct {
	dir  string
	conn *pipe
	// gone is closed when the tie no longer applies: it was freed, the mount has ended, or the parent was replaced by one
	// that does not know about it.
	gone  chan struct{}
	reply chan message // the answer to Free
	once  sync.Once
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
	t := &Tie{dir: dir, conn: conn, gone: make(chan struct{}), reply: make(chan message, 1)}
	go func() {
		defer close(t.gone)
		if m, files, err := conn.read(); err == nil {
			closeAll(files)
			t.reply <- m
		}
	}()
	return t, nil
}

// Gone returns a channel that is closed when the tie no longer applies.
func (t *Tie) Gone() <-chan struct{} { return t.gone }

// Free releases the tie, so that the mount outlives this process. After an error the mount may be shutting down.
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
	case m := <-t.reply:
		if m.Kind == kindReady {
			return nil
		}
	default:
	}
	return errors.New(t.dir + ": the mount is shutting down")
}

// Close makes the parent unmount, unless Free has succeeded.
func (t *Tie) Close() { t.once.Do(func() { _ = t.conn.Close() }) }

// tieTo binds the mount to the lifetime of conn, replacing any earlier tie.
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

// untie handles the end of a tie. It shuts the mount down unless the tie was freed or replaced.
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
