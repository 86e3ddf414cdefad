package userfile

import (
	"context"
	"os"
)

// A Pinned is a file that stays open until its Dir is closed. It stays readable after its name has been removed or
// given to another file.
type Pinned struct {
	workers *workers
	file    *os.File
	want    Stat
}

// Pin opens the file at an absolute path. It returns ErrChanged if the file's inode number differs from want.Number.
func (d *Dir) Pin(ctx context.Context, path string, want Stat) (*Pinned, error) {
	p := &Pinned{workers: d.workers, want: want}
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

// Read returns exactly n bytes from an offset, or ErrChanged if the file may have been written to. A writer can restore the
// modification time, so a new change time also counts as a write, unless the file's link count has dropped.
func (p *Pinned) Read(ctx context.Context, off, n int64) ([]byte, error) {
	buf := make([]byte, n)
	err := p.workers.call(ctx, func() error {
		if _, err := p.file.ReadAt(buf, off); err != nil {
			return err
		}
		now, err := p.workers.stat(p.file)
		unexplained := now.ChangeTime != p.want.ChangeTime && now.Links >= p.want.Links
		if err == nil && (now.Version != p.want.Version || now.Number != p.want.Number || unexplained) {
			return ErrChanged
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return buf, nil
}
