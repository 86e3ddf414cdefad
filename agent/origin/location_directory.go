package origin

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// maxDirectoryCalls limits the threads that an unresponsive file server can block.
const maxDirectoryCalls = 8

// A directoryLocation has one file for each entry.
type directoryLocation struct {
	dir     string
	calls   chan struct{}
	timeout time.Duration // of each
}

func newDirectoryLocation(dir string, timeout time.Duration) directoryLocation {
	return directoryLocation{dir, make(chan struct{}, maxDirectoryCalls), timeout}
}

func (l directoryLocation) path(name string) string { return filepath.Join(l.dir, entryPrefix+name) }

// abandonable runs system calls that may block for as long as a file server is down, and returns after the timeout.
func abandonable[T any](ctx context.Context, l directoryLocation, f func() (T, error)) (none T, _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, l.timeout, fmt.Errorf("%s did not respond within %v: %w", l.dir, l.timeout, context.DeadlineExceeded))
	defer cancel()
	select {
	case l.calls <- struct{}{}:
	case <-ctx.Done():
		return none, context.Cause(ctx)
	}
	return await.Call(ctx, func() (T, error) {
		defer func() { <-l.calls }()
		return f()
	})
}

func (l directoryLocation) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	return abandonable(ctx, l, func() ([]byte, error) {
		hostpath.Refresh(l.path(name))
		f, err := os.OpenFile(l.path(name), os.O_RDONLY|syscall.O_NONBLOCK|syscall.O_NOFOLLOW, 0)
		if errors.Is(err, fs.ErrNotExist) {
			return nil, ErrNotFound
		}
		if err != nil {
			return nil, err
		}
		defer f.Close()
		info, err := f.Stat()
		if err != nil {
			return nil, err
		}
		if !info.Mode().IsRegular() || info.Size() > limit {
			return nil, fmt.Errorf("%s: %w: not a file of at most %d bytes", f.Name(), ErrUnsupported, limit)
		}
		return readWhileArriving(ctx, f, info.Size())
	})
}

// readWhileArriving reads size bytes, and keeps ctx's watchdog from expiring while they arrive.
func readWhileArriving(ctx context.Context, r io.Reader, size int64) ([]byte, error) {
	content := make([]byte, size)
	for rest := content; len(rest) > 0; {
		n, err := io.ReadFull(r, rest[:min(len(rest), 1<<20)])
		if err = errors.Join(err, context.Cause(ctx)); err != nil {
			return nil, err
		}
		watchdogOf(ctx).credit(time.Duration(n) * time.Second / stallRate)
		rest = rest[n:]
	}
	return content, nil
}

// Put writes an entry as a file in the location's directory. It creates the directory if necessary, but not the parents: a
// missing parent means that the file system is not mounted. The new directory honors the umask, the setgid bit and the default
// ACL, so that a group can share it. Only users who may write to the directory can replace an entry.
func (l directoryLocation) Put(ctx context.Context, name string, content []byte) error {
	_, err := abandonable(ctx, l, func() (none struct{}, _ error) {
		if err := os.Mkdir(l.dir, 0o777); err != nil && !errors.Is(err, fs.ErrExist) {
			return none, err
		}
		f, err := os.OpenFile(l.path(name)+"."+rand.Text(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
		if err != nil {
			return none, err
		}
		defer os.Remove(f.Name())
		_, err = f.Write(content)
		if err = errors.Join(err, l.openToReaders(f), f.Close()); err != nil {
			return none, err
		}
		// Rename before syncing, because the writer's job may end at any moment. If a crash damages the entry, readers ignore
		// it.
		if err := os.Rename(f.Name(), l.path(name)); err != nil {
			return none, err
		}
		return none, syncFile(l.path(name))
	})
	return err
}

func syncFile(name string) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Sync()
}

// openToReaders makes an entry readable for everyone who may enter the directory, even if the writer has a stricter umask. This
// is safe because entries are encrypted.
func (l directoryLocation) openToReaders(entry *os.File) error {
	dir, err := os.Stat(l.dir)
	if err != nil {
		return err
	}
	file, err := entry.Stat()
	if err != nil {
		return err
	}
	readers := (dir.Mode() & 0o111) << 2
	if file.Mode()&readers == readers {
		return nil
	}
	return entry.Chmod(file.Mode() | readers)
}

// Prune also removes the temporary files of writers that were killed.
func (l directoryLocation) Prune(ctx context.Context, before time.Time) (int, error) {
	return abandonable(ctx, l, func() (removed int, _ error) {
		hostpath.Refresh(l.dir)
		files, err := os.ReadDir(l.dir)
		if errors.Is(err, fs.ErrNotExist) {
			_, err = os.Stat(filepath.Dir(l.dir)) // see Put
		}
		for _, f := range files {
			name, _, _ := strings.Cut(f.Name(), ".")
			if !isEntry(name) {
				continue
			}
			hostpath.Refresh(filepath.Join(l.dir, f.Name()))
			info, statErr := f.Info()
			if statErr != nil || !info.ModTime().Before(before) {
				continue
			}
			failure := os.Remove(filepath.Join(l.dir, f.Name()))
			if failure == nil {
				removed++
			} else if err == nil && !errors.Is(failure, fs.ErrNotExist) {
				err = failure
			}
		}
		return removed, err
	})
}
