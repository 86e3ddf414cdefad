package userfile

import (
	"context"
	"os"
)

// A Pinned is a file that stays open until its Dir is closed. Unlike a File, it reads whatever content its inode has, as a
// program's own descriptor would.
type Pinned struct {
	workers *workers
	file    *os.File
}

// Pin opens the file at an absolute path. It returns ErrChanged unless that has the inode number of want.
func (d *Dir) Pin(ctx context.Context, path string, want Stat) (*Pinned, error) {
	p := &Pinned{workers: d.workers}
	err := d.workers.call(ctx, func() error {
		file, err := openRegular(path)
		if err != nil {
			return err
		}
		now, err := d.workers.stat(file)
		if err != nil || now.Number != want.Number {
			_ = file.Close()
			return ErrChanged
		}
		d.closeLater(file)
		p.file = file
		return nil
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// Read returns exactly n bytes from an offset.
func (p *Pinned) Read(ctx context.Context, off, n int64) ([]byte, error) {
	buf := make([]byte, n)
	err := p.workers.call(ctx, func() error {
		_, err := p.file.ReadAt(buf, off)
		return err
	})
	if err != nil {
		return nil, err
	}
	return buf, nil
}
