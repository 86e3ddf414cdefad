package userfile

import (
	"context"
	"os"

	"golang.org/x/sys/unix"
)

// maxSearched limits the number of entries in a directory that ReadLarge searches for large files. A larger directory holds the
// samples of a data set, and looking up the size of each would delay the job by minutes.
const maxSearched = 20_000

// ReadLarge lists a directory that is being written to. Unlike ReadDir, it returns only subdirectories and regular files of at least
// minSize bytes. The parameter limit caps how many entries it reads. It opens no smaller file, and skips entries that it cannot
// examine, and files of which a copy could be outdated without any sign: those that are locked or in memory.
func (d *Dir) ReadLarge(ctx context.Context, path string, limit int, minSize int64) (Entry, []Entry, error) {
	var self Entry
	var entries []Entry
	err := d.workers.call(ctx, func() error {
		dir, err := openReal(d.root, path, unix.O_RDONLY|unix.O_DIRECTORY)
		if err != nil {
			return err
		}
		defer dir.Close()
		self, err = d.describe(dir)
		if err != nil || fileSystemIs(dir, unix.PROC_SUPER_MAGIC, unix.SYSFS_MAGIC) {
			return err
		}
		entries = d.largeEntries(ctx, dir, limit, minSize)
		return ctx.Err()
	})
	if err != nil {
		return Entry{}, nil, d.PathError(path, err)
	}
	return self, entries, nil
}

func (d *Dir) largeEntries(ctx context.Context, dir *os.File, limit int, minSize int64) (entries []Entry) {
	names, _ := dir.ReadDir(limit) // after an error, use the names that were read so far
	for _, name := range names {
		if ctx.Err() != nil {
			break
		}
		if !name.IsDir() && (len(names) > maxSearched || !name.Type().IsRegular() || sizeAt(dir, name.Name()) < minSize) {
			continue
		}
		e, err := d.examine(dir, name.Name(), name.Type())
		if err == nil && !e.Locked && !e.Mount.InMemory() {
			entries = append(entries, e)
		}
	}
	return entries
}
