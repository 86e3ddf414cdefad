package snapshotter_test

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containerd/containerd/v2/core/mount"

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

func TestLostDatabaseSparesRunningContainers(t *testing.T) {
	for name, lose := range map[string]func(db string, older []byte) error{
		"deleted":    func(db string, _ []byte) error { return os.Remove(db) },
		"emptied":    func(db string, _ []byte) error { return os.Truncate(db, 0) },
		"older copy": func(db string, older []byte) error { return os.WriteFile(db, older, 0o600) },
	} {
		t.Run(name, func(t *testing.T) {
			p := newPuller(t, func(o *snapshotter.Options) { o.Dir += " with a space" })
			db, root := filepath.Join(p.o.Dir, "metadata.db"), t.TempDir()
			older, err := os.ReadFile(db)
			p.must(err)
			m, err := p.Prepare(t.Context(), "ns/1/c", p.pull("r/app", p.image("r/app", "", "base")))
			p.must(err)
			p.must(mount.All(m, root))
			defer mount.UnmountAll(root, 0)
			p.must(os.WriteFile(filepath.Join(root, "written"), nil, 0o600))
			p.must(p.end())
			p.must(lose(db, older))

			for range 2 { // the first start leaves a new database
				s, err := snapshotter.New(t.Context(), p.o)
				if err == nil {
					s.Close()
				}
				if err == nil || !strings.Contains(err.Error(), "running containers") {
					t.Errorf("the snapshotter starts with the error %v", err)
				}
				if files, err := os.ReadDir(root); len(files) != 2 || len(p.album.Staged()) == 0 {
					t.Fatalf("the container has %v, and the mounted images are %v: %v", files, p.album.Staged(), err)
				}
			}

			p.must(mount.UnmountAll(root, 0))
			p.open()
			if left, err := os.ReadDir(filepath.Join(p.o.Dir, "snapshots")); err != nil || len(left)+len(p.album.Staged()) > 0 {
				t.Errorf("without the container, %v and %v are left: %v", left, p.album.Staged(), err)
			}
		})
	}
}
