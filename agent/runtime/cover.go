package runtime

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// Cover mounts a new FUSE file system over dir in the view that StartHostView has created, and returns the FUSE descriptor. The caller
// must serve and close the descriptor. The caller itself still sees the original directory.
func (s *Session) Cover(ctx context.Context, dir string) (*os.File, error) {
	m, err := s.wire.call(ctx, message{Cover: dir})
	if err != nil {
		return nil, s.lost(err)
	}
	device := m.file(0)
	// Make the descriptor blocking, because FUSE readers wait in read(2) instead of using Go's poller.
	return device, os.NewSyscallError("setnonblock", syscall.SetNonblock(int(device.Fd()), false))
}

// NarrowCover replaces the mount that Cover has placed over dir with mounts of its n largest files, each over the original file.
// The caller must be serving the FUSE file system during the call.
func (s *Session) NarrowCover(ctx context.Context, dir string, n int) error {
	_, err := s.wire.call(ctx, message{Cover: dir, Narrow: true, Largest: n})
	if err != nil {
		return s.lost(err)
	}
	return nil
}

// serveCovers answers Session.Cover and Session.NarrowCover until the front closes the session.
func (s *stage) serveCovers(mount Mount) error {
	originals := map[string]*os.File{} // these files stay open until this process exits
	answer := func(m message) (_ *os.File, err error) {
		if m.Narrow {
			omitted, err := allButLargest(m.Cover, m.Largest)
			if err == nil {
				err = coverFiles(m.Cover, proc(originals[m.Cover]), omitted)
			}
			return nil, errors.Join(err, unix.Unmount(m.Cover, unix.MNT_DETACH))
		}
		originals[m.Cover], err = openPath(unix.AT_FDCWD, m.Cover, unix.O_DIRECTORY)
		if err != nil {
			return nil, err
		}
		return mount(context.Background(), m.Cover, Options{})
	}
	err := s.wire.send(message{Mounted: true})
	for err == nil {
		m, closed := s.wire.receive()
		if closed != nil {
			return nil
		}
		device, failed := answer(m)
		if failed != nil {
			err = s.wire.send(message{Failed: asFailure(blameAppArmor(failed))})
			continue
		}
		err = s.wire.send(message{Mounted: true}, device)
		_ = device.Close()
	}
	return err
}

// coverHost mounts muster's copies of shared directories and files over their originals. The mounts exist only in this process's
// mount namespace.
func coverHost(o HoldOptions) error {
	if len(o.Covers)+len(o.FileCovers) == 0 {
		return nil
	}
	if err := mountFS("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
		return fmt.Errorf("%w: mount namespace: %w", ErrUnsupported, err)
	}
	for _, b := range o.Covers {
		if err := mountFS(b.Source, b.Target, "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
			return &os.PathError{Op: "bind mount on", Path: b.Target, Err: err}
		}
	}
	for _, b := range o.FileCovers {
		if err := coverFiles(b.Source, b.Target, nil); err != nil {
			return err
		}
	}
	return nil
}

// allButLargest returns the paths of the files below dir, except for the n largest.
func allButLargest(dir string, n int) (map[string]bool, error) {
	var paths []string
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			paths = append(paths, path)
		}
		return err
	})
	if err != nil || len(paths) <= n {
		return nil, err
	}
	sizes := map[string]int64{}
	for _, path := range paths {
		info, err := os.Lstat(path)
		if err != nil {
			return nil, err
		}
		sizes[path] = info.Size()
	}
	slices.SortStableFunc(paths, func(a, b string) int { return cmp.Compare(sizes[b], sizes[a]) })
	rest := map[string]bool{}
	for _, path := range paths[n:] {
		rest[path] = true
	}
	return rest, nil
}

// coverFiles mounts each file below the first directory over the file with the same relative path below the second directory.
// It skips the copies whose paths are in omitted.
func coverFiles(copies, originals string, omitted map[string]bool) error {
	entries, err := os.ReadDir(copies)
	for _, e := range entries {
		if copied := copies + "/" + e.Name(); err == nil && !omitted[copied] {
			err = coverEntry(copied, originals+"/"+e.Name(), omitted)
		}
	}
	return err
}

// coverEntry does the work of coverFiles for one file or subdirectory. It skips an original that has changed or vanished since it was
// listed.
func coverEntry(copied, original string, omitted map[string]bool) error {
	was, err := os.Lstat(copied)
	if err != nil {
		return err
	}
	target, err := openPath(unix.AT_FDCWD, original, unix.O_NOFOLLOW)
	if err != nil {
		return nil
	}
	defer target.Close()
	now, err := target.Stat()
	switch {
	case err != nil || now.Mode().Type() != was.Mode().Type():
		return nil
	case was.IsDir():
		return coverFiles(copied, proc(target), omitted)
	case now.Size() != was.Size() || !now.ModTime().Equal(was.ModTime()):
		return nil
	}
	err = mountFS(copied, proc(target), "", unix.MS_BIND, "")
	if err == nil || errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ESTALE) {
		return nil
	}
	return &os.PathError{Op: "bind mount of", Path: copied, Err: err}
}
