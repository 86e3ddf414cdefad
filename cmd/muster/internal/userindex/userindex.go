// Package userindex keeps a user's layer indexes and startup profiles in a directory that all of the user's nodes see.
//
// The directory implements origin.IndexLocation, with one file for each entry, named like the entry. A file's first line has the
// image's digest and name, separated by a space. The entry's content follows. Nothing here is essential: a missing, full or
// read-only directory only means that the next node indexes the image again.
package userindex

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/hostpath"
)

const (
	// Limit bounds the size of a directory, in bytes. The least recently used images are removed first.
	Limit = 256_000_000
	// maxLabel bounds the first line of a file.
	maxLabel = 1024
	// useResolution is how old a file's mtime must be before a read updates it. The mtime records the last use, but is updated
	// rarely because many nodes read the same file at once.
	useResolution = 24 * time.Hour
)

// A Dir is the path of a user's index directory. It is a read-only origin.IndexLocation; the For method returns a writable one.
type Dir string

// NoHomeVariable, if set, makes Home return "". A study sets it, because XDG_CACHE_HOME may also hold a credential helper's token.
const NoHomeVariable = "_MUSTER_NO_HOME_INDEXES"

// Home returns the index directory below os.UserCacheDir, usually ~/.cache, or "" if the user has no cache directory.
func Home() Dir {
	if os.Getenv(NoHomeVariable) != "" {
		return ""
	}
	cache, err := os.UserCacheDir()
	// Do not use /root/.cache. Every node has its own /root, so no other node would find the entries there.
	if err != nil || !filepath.IsAbs(cache) || cache == "/root/.cache" {
		return ""
	}
	return Dir(filepath.Join(cache, "muster-indexes"))
}

// checkOwned returns an error unless this user owns dir and no other user can write to it. An index determines which files appear
// in its image, so it must be trusted. Under sudo, root's environment variables may point to another user's directory.
func checkOwned(dir string) error {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return &fs.PathError{Op: "stat", Path: dir, Err: err}
	}
	if int(st.Uid) != os.Geteuid() || st.Mode&0o022 != 0 {
		return fmt.Errorf("other users can write to %s", dir)
	}
	return nil
}

// Get implements origin.IndexLocation. An entry that cannot be read counts as missing.
func (d Dir) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	content, err := await.Call(ctx, func() ([]byte, error) { return d.read(name, limit) })
	if err != nil {
		return nil, fmt.Errorf("%w: %v", origin.ErrNotFound, err)
	}
	return content, nil
}

func (d Dir) read(name string, limit int64) ([]byte, error) {
	hostpath.Refresh(filepath.Join(string(d), name))
	if err := checkOwned(string(d)); err != nil {
		return nil, err
	}
	f, err := os.Open(filepath.Join(string(d), name))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.Size() > limit+maxLabel {
		return nil, fmt.Errorf("%s has more than %d bytes", f.Name(), limit)
	}
	if time.Since(info.ModTime()) > useResolution {
		_ = unix.Utimes(f.Name(), nil) // a failure only makes Trim evict the entry earlier
	}
	content := make([]byte, info.Size())
	_, err = io.ReadFull(f, content)
	_, entry, _ := bytes.Cut(content, []byte("\n"))
	return entry, err
}

// Put implements origin.IndexLocation, and always fails, because the entry's image is unknown.
func (Dir) Put(context.Context, string, []byte) error { return errors.ErrUnsupported }

// Prune implements origin.IndexLocation, and always fails. See Trim.
func (Dir) Prune(context.Context, time.Time) (int, error) { return 0, errors.ErrUnsupported }

// For returns the directory as a location to which the entries of one image can be written.
func (d Dir) For(img origin.Image) origin.IndexLocation {
	return writer{d, fmt.Sprintf("%s %.900s\n", img.Digest, img.Ref)}
}

type writer struct {
	Dir
	label string
}

func (w writer) Put(ctx context.Context, name string, content []byte) error {
	_, err := await.Call(ctx, func() (none struct{}, _ error) { return none, w.write(name, content) })
	return err
}

// write stores an entry atomically, and trims the directory first if the entry is new. It does not sync the file, because
// readers verify entries, and a damaged entry is replaced.
func (w writer) write(name string, content []byte) error {
	if len(content) > Limit/2 {
		return fmt.Errorf("an entry of %d bytes is too large for %s", len(content), w.Dir)
	}
	if err := w.create(); err != nil {
		return err
	}
	file := filepath.Join(string(w.Dir), name)
	// Make room only for a new entry. Replacing an entry, which is frequent for startup profiles, needs little extra space.
	if _, err := os.Stat(file); err != nil {
		w.makeRoom(charge(int64(len(content))))
	}
	f, err := os.CreateTemp(string(w.Dir), tempPrefix)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, io.MultiReader(bytes.NewReader([]byte(w.label)), bytes.NewReader(content)))
	if err = errors.Join(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), file)
	}
	if err != nil {
		_ = os.Remove(f.Name())
	}
	return err
}

// create creates the directory if its parent belongs to the user or to root, and then calls checkOwned. For Home, it also creates
// ~/.cache. It creates no other parent, because that could recreate an Apptainer cache that has just been cleaned.
func (d Dir) create() error {
	missing := []string{string(d)}
	if d == Home() {
		missing = []string{filepath.Dir(string(d)), string(d)}
	}
	for _, dir := range missing {
		var parent unix.Stat_t
		if unix.Stat(filepath.Dir(dir), &parent) == nil && (int(parent.Uid) == os.Geteuid() || parent.Uid == 0) {
			// The error is ignored, because the directory usually exists. Any other failure shows in the next step.
			_ = os.Mkdir(dir, 0o700)
		}
	}
	return checkOwned(string(d))
}
