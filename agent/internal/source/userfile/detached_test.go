package userfile

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/source/userfile/bindfstest"
)

func TestAnotherNodeReplacesAnOpenFileOnFUSE(t *testing.T) {
	const size = 1 << 20
	old, next := bytes.Repeat([]byte("old."), size/4), bytes.Repeat([]byte("new."), size/2)
	for name, c := range map[string]struct {
		change func(path string) error
		want   error
	}{
		"replaced": {change: func(path string) error {
			return errors.Join(os.WriteFile(path+".new", next, 0o644), os.Rename(path+".new", path))
		}},
		"replaced by a smaller one": {change: func(path string) error {
			return errors.Join(os.WriteFile(path+".new", next[:size/8], 0o644), os.Rename(path+".new", path))
		}},
		"removed": {change: os.Remove},
		"renamed and recreated": {change: func(path string) error {
			return errors.Join(os.Rename(path, path+".old"), os.WriteFile(path, next, 0o644))
		}},
		"overwritten": {change: func(path string) error { return os.WriteFile(path, next, 0o644) }, want: ErrChanged},
		"renamed and overwritten": {change: func(path string) error {
			return errors.Join(os.Rename(path, path+".old"), os.WriteFile(path+".old", next, 0o644))
		}, want: ErrChanged},
	} {
		t.Run(name, func(t *testing.T) {
			server := t.TempDir()
			check(t, os.WriteFile(server+"/app.sif", old, 0o644))
			path := bindfstest.Mount(t, server) + "/app.sif"
			f, err := Open(t.Context(), path, nil)
			check(t, err)
			defer f.Close()
			_, err = f.Read(t.Context(), make([]byte, 512), 0)
			check(t, err, c.change(server+"/app.sif"))

			for off := int64(size / 4); off < size; off += size / 4 {
				_, _ = os.ReadFile(path) // a later job fills the page cache with the replacement
				got := make([]byte, size/4)
				_, err = f.Read(t.Context(), got, off)
				if !errors.Is(err, c.want) {
					t.Fatalf("at %d: got error %v, want %v", off, err, c.want)
				}
				if err == nil && !bytes.Equal(got, old[off:off+size/4]) {
					t.Fatalf("at %d: got %q...", off, got[:8])
				}
			}
		})
	}
}
