package lazyfs

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// parkOpen answers an OPEN in the background, after Config.CheckOpen returns. It reports whether it has taken ownership of the slot.
func (s *Server) parkOpen(w *scratch, sl slot, h *fuse.InHeader) bool {
	row, ok := s.table.Row(h.NodeId)
	if !ok {
		s.send(w, h.Unique, syscall.ESTALE)
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return true
	}
	s.working.Go(func() {
		errno := s.checkOpen(h, row)
		switch {
		case s.ctx.Err() != nil:
			return
			// This server is stopping. Leave the request in its slot, where the next server will find it.
		case errno != 0:
			s.send(newScratch(), h.Unique, errno)
		default:
			s.openOrRelease(newScratch(), h)
		}
		s.slots.put(sl)
	})
	return true
}

// checkOpen calls Config.CheckOpen. As with a read, an interrupt cancels the call only if the program is being killed.
func (s *Server) checkOpen(h *fuse.InHeader, row tree.Row) syscall.Errno {
	var interrupted atomic.Bool
	s.checking.Store(h.Unique, &interrupted)
	defer s.checking.Delete(h.Unique)
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	checked := make(chan error)
	go func() { checked <- s.cfg.CheckOpen(ctx, row, fileContent{ctx, s, row}) }()
	for {
		select {
		case <-time.After(watchEvery):
			if interrupted.Load() && dying(h.Pid) {
				cancel()
			}
		case err := <-checked:
			if err == nil {
				return 0
			}
			if ctx.Err() != nil {
				return syscall.EINTR
			}
			if errors.Is(err, fs.ErrPermission) {
				return syscall.EACCES
			}
			if s.logged.first(err.Error()) {
				s.log.Warn("refusing to open a copy that may be outdated", "cause", err)
			}
			return syscall.ESTALE
		}
	}
}

// interruptOpen notes an INTERRUPT, and reports whether its target is an OPEN that is being checked.
func (s *Server) interruptOpen(target uint64) bool {
	interrupted, ok := s.checking.Load(target)
	if ok {
		interrupted.(*atomic.Bool).Store(true)
	}
	return ok
}

// fileContent adapts Server.ReadFile to io.ReaderAt.
type fileContent struct {
	ctx    context.Context
	server *Server
	row    tree.Row
}

func (f fileContent) ReadAt(p []byte, off int64) (int, error) {
	return f.server.ReadFile(f.ctx, f.row, p, off)
}
