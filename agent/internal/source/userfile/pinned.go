package userfile

import (
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// A Pinned is a file that stays open until its Dir is closed. Unlike a File, it reads whatever content its inode has, as a
// program's own descriptor would.
type Pinned struct {
	Number uint64 // of its inode

	workers *workers
	file    *os.File
	volume  volume
}

// Pin opens the file at an absolute path. It returns ErrChanged if the file has another inode number.
func (d *Dir) Pin(ctx context.Context, path string, number uint64) (*Pinned, error) {
	p := &Pinned{Number: number, workers: d.workers}
	err := d.workers.call(ctx, func() error {
		file, err := openRegular(path)
		if err != nil {
			return err
		}
		now, err := d.workers.stat(file)
		if err != nil || now.Number != number {
			_ = file.Close()
			return ErrChanged
		}
		d.closeLater(file)
		p.file, p.volume = file, d.workers.volumeOf(file, now.Device)
		return nil
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// Read returns n bytes from an offset, or fewer at the end of the file.
func (p *Pinned) Read(ctx context.Context, off, n int64) ([]byte, error) {
	buf := make([]byte, n)
	err := p.workers.call(ctx, func() error {
		got, err := p.file.ReadAt(buf, off)
		buf = buf[:got]
		return err
	})
	if err != nil && err != io.EOF {
		return nil, err
	}
	return buf, nil
}

// Stat returns the file's current attributes. Some file systems can read a removed file but not describe it. The result is
// then last, with a link count of zero.
func (p *Pinned) Stat(ctx context.Context, last Stat) (Stat, error) {
	var now Entry
	err := p.workers.call(ctx, func() (err error) {
		now, err = p.workers.stat(p.file)
		if now.Size != last.Size && p.endsAt(last.Size) { // a FUSE server that works with paths has described a replacement
			now.Size = last.Size
		}
		return err
	})
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ESTALE) {
		last.Links = 0
		return last, nil
	}
	if err != nil {
		return Stat{}, err
	}
	return now.Stat, nil
}

func (p *Pinned) endsAt(size int64) bool {
	n, err := p.file.ReadAt(make([]byte, 2), size-1)
	return n == 1 && err == io.EOF
}

// Refresh makes the next reads return what the file server has, and the next write through a mapping update the file's times.
// It returns ErrLocked if a writer may be halfway through an update. Call it after Stat.
func (p *Pinned) Refresh(ctx context.Context) error {
	return p.workers.call(ctx, func() error {
		p.volume.exposeMappedWrites(p.file)
		if p.volume.isLocked(p.file) {
			return ErrLocked
		}
		return control(p.file, func(fd int) { _ = unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED) })
	})
}
