package userfile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/panics"
)

var errRestless = fmt.Errorf("%w: its attributes keep changing", ErrChanged)

// rereadLimit is how many bytes comparisons may read in a row. While the attributes of a file change faster than it can be
// compared, every read needs a comparison of its own, and their cost grows with the square of its size.
func rereadLimit(size int64) int64 { return 16 * (size + 1<<30) }

// A Witness knows what others have read of a File's version. Its methods return ErrChanged if that differs from the file.
type Witness interface {
	// CompareLocal compares the current file with what this node has.
	CompareLocal(ctx context.Context, current io.ReaderAt) error
	// CompareRemote has other nodes call File.Compare.
	CompareRemote(ctx context.Context) error
}

// SetWitness makes the file consult w when its attributes cannot tell whether it has changed.
func (f *File) SetWitness(w Witness) { f.guard.setWitness(w) }

// Resume says that others have read the file when its inode was as given. Call it before Read.
func (f *File) Resume(was Inode) { f.guard.reset(stamp{was.ChangeTime, f.want.Mount.ID}) }

// Compare returns ErrChanged unless the file has the bytes that this node has read of it.
func (f *File) Compare(ctx context.Context) error {
	_, now, err := f.readAt(ctx, nil, 0)
	if err != nil {
		return err
	}
	return f.compareLocal(ctx, now)
}

// confirm returns nil if a recorded read belongs to the same version as all earlier ones, here and on other nodes. Reads are
// then valid under the file's new stamp.
func (f *File) confirm(ctx context.Context, r read) error {
	if f.reread.Load() > rereadLimit(f.want.Size) {
		f.reread.Store(0)
		return errRestless
	}
	_, now, err := f.readAt(ctx, nil, 0)
	if err != nil {
		return err
	}
	if err := f.compareLocal(ctx, now); err != nil {
		return err
	}
	valid, err := f.guard.current()
	if w := f.guard.getWitness(); w != nil && err == nil && valid != now {
		err = w.CompareRemote(ctx) // without a lock, because those nodes may be asking this one
	}
	if err == nil {
		err = r.compare(currentReader{ctx, f}) // the comparison under this stamp may have begun before r was recorded
	}
	if errors.Is(err, ErrChanged) && ctx.Err() == nil {
		return f.guard.reject()
	}
	if err == nil {
		f.guard.accept(now)
	}
	return err
}

// compareLocal compares the file with this node's earlier reads, at most once for each stamp.
func (f *File) compareLocal(ctx context.Context, now stamp) error {
	reads, end, err := f.guard.beginComparison(ctx, now)
	if end == nil {
		return err
	}
	Inode{ChangeTime: now.changeTime}.AwaitClockTick()
	err = f.compareReads(ctx, reads)
	end(cmp.Or(ctx.Err(), err)) // the cause of a cancellation may be another file's ErrChanged
	return err
}

func (f *File) compareReads(ctx context.Context, reads []read) error {
	if err := f.workers.call(ctx, f.dropPageCache); err != nil {
		return err
	}
	current := currentReader{ctx, f}
	g, running := panics.WithContext(ctx)
	g.SetLimit(MaxCalls)
	for _, r := range reads {
		if running.Err() != nil {
			break
		}
		g.Go(func() error { return r.compare(current) })
	}
	err := errors.Join(g.Wait(), context.Cause(ctx))
	if w := f.guard.getWitness(); w != nil && err == nil {
		return w.CompareLocal(ctx, current)
	}
	return err
}

// compare returns ErrChanged unless the range still has the bytes that were read.
func (r read) compare(current io.ReaderAt) error {
	p := make([]byte, r.len)
	_, err := current.ReadAt(p, r.off)
	if err == nil && newRead(p, r.off) != r {
		return ErrChanged
	}
	return err
}

// dropPageCache is for FUSE clients, which keep a file's pages while its size and modification time stay the same.
func (f *File) dropPageCache() error {
	file, release, err := f.source.open()
	if err != nil {
		return err
	}
	defer release()
	return control(file, func(fd int) { _ = unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED) })
}

// A currentReader reads a file under any stamp.
type currentReader struct {
	ctx  context.Context
	file *File
}

func (r currentReader) ReadAt(p []byte, off int64) (int, error) {
	n, _, err := r.file.readAt(r.ctx, p, off)
	r.file.reread.Add(int64(n))
	if err == nil && n < len(p) {
		return n, ErrChanged
	}
	return n, err
}
