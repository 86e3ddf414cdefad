package userfile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"io"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/panics"
)

var (
	errRestamped = errors.New("the file's attributes changed during a comparison")
	errRestless  = fmt.Errorf("%w: its attributes keep changing", ErrChanged)
)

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
	for range readTries {
		_, now, err := f.readAt(ctx, nil, 0)
		if err == nil {
			err = f.compareLocal(ctx, now)
		}
		if !errors.Is(err, errRestamped) {
			return err
		}
	}
	return errRestless
}

// confirm makes reads valid under a new stamp, unless that would mix two versions.
func (f *File) confirm(ctx context.Context, now stamp) error {
	if err := f.compareLocal(ctx, now); err != nil {
		return err
	}
	valid, err := f.guard.current()
	if err != nil || valid == now {
		return err
	}
	if w := f.guard.getWitness(); w != nil { // without a lock, because those nodes may be asking this one
		err = w.CompareRemote(ctx)
	}
	if errors.Is(err, ErrChanged) && ctx.Err() == nil {
		return f.guard.reject()
	}
	if err == nil {
		f.guard.accept(now)
	}
	return err
}

// compareLocal compares the file with this node's earlier reads, once for each stamp.
func (f *File) compareLocal(ctx context.Context, now stamp) error {
	reads, end, err := f.guard.beginComparison(ctx, now)
	if end == nil {
		return err
	}
	err = f.compareReads(ctx, reads, stampedReader{ctx, f, now})
	end(cmp.Or(ctx.Err(), err)) // the cause of a cancellation may be another file's ErrChanged
	return err
}

func (f *File) compareReads(ctx context.Context, reads []read, current stampedReader) error {
	Inode{ChangeTime: current.stamp.changeTime}.AwaitClockTick()
	if err := f.workers.call(ctx, f.dropPageCache); err != nil {
		return err
	}
	if _, err := current.ReadAt(nil, 0); err != nil {
		return err
	}
	g, running := panics.WithContext(ctx)
	g.SetLimit(MaxCalls)
	for _, r := range reads {
		if running.Err() != nil {
			break
		}
		g.Go(func() error {
			p := make([]byte, r.len)
			_, err := current.ReadAt(p, r.off)
			if err == nil && maphash.Bytes(seed, p) != r.sum {
				return ErrChanged
			}
			return err
		})
	}
	err := errors.Join(g.Wait(), context.Cause(ctx))
	if w := f.guard.getWitness(); w != nil && err == nil {
		return w.CompareLocal(ctx, current)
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

// A stampedReader reads a file as long as it has one stamp.
type stampedReader struct {
	ctx   context.Context
	file  *File
	stamp stamp
}

func (r stampedReader) ReadAt(p []byte, off int64) (int, error) {
	n, after, err := r.file.readAt(r.ctx, p, off)
	switch {
	case err != nil:
		return 0, err
	case after != r.stamp:
		return 0, errRestamped
	case n < len(p):
		return n, ErrChanged
	}
	return n, nil
}
