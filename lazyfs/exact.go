package lazyfs

import (
	"context"

	"github.com/muster-hpc/muster/ztoc"
)

// An exactReader is Blobs whose layers are neither compressed nor hashed, and in which one file can become unreadable while
// the others in its span stay readable.
type exactReader interface {
	// ReadExact fills p from off of blob, and depends on no other bytes.
	ReadExact(ctx context.Context, blob ztoc.BlobRef, p []byte, off int64) error
}

// answerExactly answers a read whose span has failed, and reports whether that was possible.
func (s *Server) answerExactly(w *scratch, m *miss) bool {
	blobs, ok := s.cfg.Blobs.(exactReader)
	if !ok {
		return false
	}
	buf := make([]byte, m.n)
	for at := int64(0); at < m.n; {
		e := s.table.Extent(m.row, m.off+at)
		n := min(m.n-at, e.Len)
		if n <= 0 || e.Layer >= 0 && blobs.ReadExact(s.ctx, s.layers[e.Layer].Ref, buf[at:at+n], e.Offset) != nil {
			return false
		}
		at += n
	}
	s.reply(w, m.unique, buf)
	return true
}
