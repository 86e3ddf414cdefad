package dirimage

import (
	"bytes"
	"context"
	"io"
	"iter"
	"maps"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
)

// compareChunk is how much of a file and of its copy is compared at once.
const compareChunk = 2 << 20

// Originals tells whether the paths of a listing still have the listed content. It is safe for concurrent use.
type Originals struct {
	dir   *userfile.Dir
	files map[string]*original
}

type original struct {
	turn    chan struct{} // guards the next two fields; a check takes this lock by sending an element
	equal   userfile.Stat // the file's attributes when its content last matched the listing
	differs userfile.Stat // the file's attributes when its content last differed from the listing

	pinned atomic.Pointer[userfile.Pinned] // set when a program first opens the file; Read uses it without the lock
}

// OpenOriginals opens the listed tree with a user's permissions.
func (e *Encoded) OpenOriginals(ctx context.Context, uid, gid uint32) (*Originals, error) {
	l, err := e.Decode()
	if err != nil {
		return nil, err
	}
	dir, err := userfile.OpenDir(ctx, l.Root, &userfile.User{UID: uid, GID: gid})
	if err != nil {
		return nil, err
	}
	o := &Originals{dir, map[string]*original{}}
	for _, files := range l.Layers {
		for _, f := range files {
			o.files[f.Name] = &original{turn: make(chan struct{}, 1), equal: f.Stat}
		}
	}
	return o, nil
}

// Check returns an error unless the named file currently equals its copy. It compares their contents only if the file's attributes
// have changed since the last call, as they do after chmod or a repeated download.
func (o *Originals) Check(ctx context.Context, name string, copied io.ReaderAt) error {
	if err := o.check(ctx, name, copied); err != nil {
		return o.dir.PathError(name, err)
	}
	return nil
}

func (o *Originals) check(ctx context.Context, name string, copied io.ReaderAt) error {
	path, now, err := o.dir.Follow(ctx, name)
	if err != nil {
		return err
	}
	f := o.files[name]
	if f == nil || path == "" {
		return userfile.ErrChanged
	}
	select {
	case f.turn <- struct{}{}:
		defer func() { <-f.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if now.Size != f.equal.Size || now.Stat == f.differs {
		return userfile.ErrChanged
	}
	if !o.isUnchanged(ctx, path, f.equal, now.Stat) {
		equal, err := haveSameBytes(fileReader{ctx, o.dir.File([]string{path}, now.Stat, false)}, copied, now)
		if err != nil {
			return err
		}
		if !equal {
			f.differs = now.Stat
			return userfile.ErrChanged
		}
	}
	f.equal = now.Stat
	if f.pinned.Load() == nil {
		// Ignore the error: the check has passed, and only Read needs the pinned file.
		pinned, _ := o.dir.Pin(ctx, path, now.Stat)
		f.pinned.Store(pinned)
	}
	return nil
}

// Read returns n bytes of a file that has passed Check, even if it has been replaced or removed since.
func (o *Originals) Read(ctx context.Context, name string, off, n int64) ([]byte, error) {
	f := o.files[name]
	if f == nil || f.pinned.Load() == nil {
		return nil, userfile.ErrChanged
	}
	return f.pinned.Load().Read(ctx, off, n)
}

func (o *Originals) isUnchanged(ctx context.Context, path string, was, now userfile.Stat) bool {
	if now.Version != was.Version || now.ChangeTime != was.ChangeTime {
		return false
	}
	if now.Number == was.Number {
		return true
	}
	// The inode numbers differ. Check the file with an empty read, because File.Read tolerates inode numbers that differ between nodes.
	_, err := o.dir.File([]string{path}, was, false).Read(ctx, nil, 0)
	return err == nil
}

func haveSameBytes(file, copied io.ReaderAt, e userfile.Entry) (bool, error) {
	e.AwaitClockTick() // ensures that a write after the comparison changes the timestamps
	a, b := make([]byte, compareChunk), make([]byte, compareChunk)
	for off := int64(0); off < e.Size; off += compareChunk {
		n := min(compareChunk, e.Size-off)
		_, err := copied.ReadAt(a[:n], off)
		if err == nil {
			_, err = file.ReadAt(b[:n], off)
		}
		if err != nil || !bytes.Equal(a[:n], b[:n]) {
			return false, err
		}
	}
	return true, nil
}

// Close closes the directory.
func (o *Originals) Close() error { return o.dir.Close() }

// Names returns the names of the listed files.
func (o *Originals) Names() iter.Seq[string] { return maps.Keys(o.files) }
