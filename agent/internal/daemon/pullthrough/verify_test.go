package pullthrough

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// pullInParts reads the layer with one request per part, and reports whether it got the right bytes.
func pullInParts(t *testing.T, s *Source, g *testRegistry) bool {
	const part = 300_000
	got := make([]byte, len(g.layer))
	for off := 0; off < len(got); off += part {
		p := got[off:min(off+part, len(got))]
		b, err := s.Blob(t.Context(), anonymous, g.digest, ztoc.Range{Start: int64(off), End: int64(off + len(p))})
		check(t, err)
		check(t, b.ReadAt(t.Context(), p, int64(off)))
		check(t, b.Close())
	}
	return bytes.Equal(got, g.layer)
}

func TestDamageIsFoundByReadsInParts(t *testing.T) {
	for name, c := range map[string]struct {
		whole     bool // the blob was first read, and so verified, in one request
		silent    bool // the file's time does not show the damage
		wrongOnce bool
	}{
		"overwritten":                   {whole: true},
		"overwritten, never read whole": {},
		"corrupted by the disk":         {whole: true, silent: true, wrongOnce: true},
	} {
		t.Run(name, func(t *testing.T) {
			g := newTestRegistry(2<<20, false)
			s := newSource(t, peer.NewMemory(), "a", g)
			if c.whole {
				check(t, pullLayer(t, s, anonymous, g, true))
			} else if !pullInParts(t, s, g) {
				t.Fatal("wrong bytes from the registry")
			}
			file := filepath.Join(s.Cache.Store.Dir(), "blobs", fmt.Sprintf("%s-%d", g.digest.Hex(), len(g.layer)))
			before, err := os.Stat(file)
			check(t, err)
			f, err := os.OpenFile(file, os.O_WRONLY, 0)
			check(t, err)
			_, err = f.WriteAt(make([]byte, 64), 1<<20)
			check(t, err)
			check(t, f.Close())
			if c.silent {
				check(t, os.Chtimes(file, before.ModTime(), before.ModTime()))
			}
			for pull := range 3 {
				if !pullInParts(t, s, g) && (pull > 0 || !c.wrongOnce) {
					t.Errorf("pull %d got wrong bytes", pull)
				}
			}
			if got := g.bytes.Load(); got > 5*int64(len(g.layer))/2 {
				t.Errorf("the registry sent %d bytes for two copies of %d", got, len(g.layer))
			}
		})
	}
}
