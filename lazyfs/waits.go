package lazyfs

import (
	"context"
	"time"
)

// minLastWait is the least time that is worth reporting when the server ends.
const minLastWait = 100 * time.Millisecond

// beginWait starts to time a parked read, unless its unit only has to be decompressed. The caller holds s.mu.
func (s *Server) beginWait(m *miss) {
	m.timed = !s.isLocal(m.on.id)
	if m.timed {
		s.stats.fetchWaits.Add(1)
		s.waited.Start()
	}
}

// endWait stops timing a read that no longer waits for its unit. The caller holds s.mu.
func (s *Server) endWait(m *miss) {
	if m.timed {
		m.timed = false
		s.waited.Stop()
	}
}

// reportWaits calls Config.OnReadWait until ctx ends.
func (s *Server) reportWaits(ctx context.Context) {
	if s.cfg.OnReadWait == nil {
		return
	}
	rest := s.waited.Watch(ctx, time.Second, s.cfg.OnReadWait)
	if rest >= minLastWait {
		s.cfg.OnReadWait(rest)
	}
}
