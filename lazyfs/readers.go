package lazyfs

import (
	"context"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// A readWatcher reports which processes read a set of files.
type readWatcher struct {
	rows   map[tree.Row]bool
	events chan readEvent
}

type readEvent struct {
	row tree.Row
	pid uint32
}

// maxReadEvents is the number of undelivered events that a readWatcher buffers. Further events are dropped.
const maxReadEvents = 64

// Readers calls f with the process ID for each read of the given files, until f returns false or ctx ends. This detects
// programs as they start, because the kernel then reads their executables. A second call replaces the first. The ID is
// 0 for a process that is not visible in this PID namespace.
func (s *Server) Readers(ctx context.Context, rows []tree.Row, f func(row tree.Row, pid uint32) bool) {
	l := &readWatcher{rows: map[tree.Row]bool{}, events: make(chan readEvent, maxReadEvents)}
	for _, r := range rows {
		l.rows[r] = true
	}
	s.watcher.Store(l)
	defer s.watcher.CompareAndSwap(l, nil)
	for {
		select {
		case r := <-l.events:
			if !f(r.row, r.pid) {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// notify queues an event if the file is being watched.
func (l *readWatcher) notify(row tree.Row, pid uint32) {
	if l == nil || !l.rows[row] {
		return
	}
	select {
	case l.events <- readEvent{row, pid}:
	default:
	}
}
