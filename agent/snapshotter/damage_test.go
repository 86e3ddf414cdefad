package snapshotter_test

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/snapshotter"
)

func TestDamagedDatabase(t *testing.T) {
	damages := map[string]func(b []byte) []byte{
		"truncated":         func(b []byte) []byte { return b[:2*os.Getpagesize()+100] },
		"pages overwritten": func(b []byte) []byte { return append(b[:2*os.Getpagesize()], bytes.Repeat([]byte("x"), len(b))...) },
		"all overwritten":   func(b []byte) []byte { return bytes.Repeat([]byte("x"), len(b)) },
	}
	for name, damage := range damages {
		for _, inUse := range []bool{false, true} {
			o := snapshotter.Options{Dir: t.TempDir(), Images: nothing{}, Log: slog.New(slog.DiscardHandler)}
			s, err := snapshotter.New(t.Context(), o)
			if err == nil && inUse {
				_, err = s.Prepare(t.Context(), "container", "")
			}
			if err != nil {
				t.Fatal(err)
			}
			s.Close()
			db := filepath.Join(o.Dir, "metadata.db")
			b, _ := os.ReadFile(db)
			if err := os.WriteFile(db, damage(b), 0o600); err != nil {
				t.Fatal(err)
			}
			s, err = snapshotter.New(t.Context(), o)
			if err == nil {
				s.Close()
			}
			if kept, _ := os.ReadDir(filepath.Join(o.Dir, "snapshots")); (err != nil) != inUse || (len(kept) == 1) != inUse {
				t.Errorf("%s, with a snapshot %v: %d snapshots are left: %v", name, inUse, len(kept), err)
			}
		}
	}
}
