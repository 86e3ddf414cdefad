package origin

import (
	"io/fs"
	"os"
	"syscall"
	"testing"
	"time"
)

func TestDirectoryLocationFollowsUmask(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	for _, tt := range []struct {
		umask               int
		existing, dir, file fs.FileMode
	}{
		{0o002, 0, 0o775, 0o644},
		{0o022, 0, 0o755, 0o644},
		{0o077, 0, 0o700, 0o600},
		{0o077, 0o751, 0o751, 0o644},
		{0o077, 0o770, 0o770, 0o640},
	} {
		l := newDirectoryLocation(t.TempDir()+"/indexes", time.Minute)
		if tt.existing != 0 && os.Mkdir(l.dir, tt.existing) != nil {
			t.Fatal("cannot create the directory")
		}
		syscall.Umask(tt.umask)
		err := l.Put(t.Context(), "a", nil)
		syscall.Umask(0)
		if err != nil {
			t.Fatal(err)
		}
		dir, _ := os.Stat(l.dir)
		file, _ := os.Stat(l.path("a"))
		if dir.Mode().Perm() != tt.dir || file.Mode() != tt.file {
			t.Errorf("%+v: got %v and %v", tt, dir.Mode(), file.Mode())
		}
	}
}
