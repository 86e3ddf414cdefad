package dirimage

import (
	"cmp"
	"context"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
)

// maxLarge limits how many files ListLarge returns, because every container needs one mount per file.
const maxLarge = 4096

// unfinished matches the names of files and directories that programs will append to, update in place or rename.
var unfinished = []string{
	"*.incomplete", "*.part", "*.partial", "*-partial", "*.tmp", "*.temp", "tmp*", ".tmp*", ".nfs*",
	"*.lock", "*.log", "*.db", "*.mdb", "*.sqlite", "*.sqlite3", "*-wal", "*-journal",
}

// ListLarge lists the large files, and their parent directories, in a tree that programs also write to. It follows no links, and skips
// entries that are unreadable or vanish. That is safe because programs read unlisted files directly from the tree.
func ListLarge(ctx context.Context, dir *userfile.Dir) (*Listing, Kind, error) {
	w := &walk{dir: dir, limit: MaxEntries, onlyLarge: true}
	return w.list(ctx)
}

// readLarge reads one directory for ListLarge, in place of walk.read.
func (w *walk) readLarge(ctx context.Context, dir string, limit int) (userfile.Entry, []userfile.Entry, error) {
	self, entries, err := w.dir.ReadLarge(ctx, dir, limit, minAlone)
	if err != nil && dir != "." && ctx.Err() == nil {
		return userfile.Entry{Stat: userfile.Stat{Mode: syscall.S_IFDIR}}, nil, nil
	}
	// Clear the directory's modification time, so that a new lock file does not change the listing.
	self.ModTime = 0
	return self, slices.DeleteFunc(entries, func(e userfile.Entry) bool { return matchesAny(unfinished, e.Name) }), err
}

// keepLargest returns the largest files that the limits allow, and their directories. The root stays first.
func keepLargest(all []found) []found {
	files := slices.DeleteFunc(slices.Clone(all), func(f found) bool { return f.dataSize() < minAlone })
	slices.SortFunc(files, func(a, b found) int { return cmp.Or(cmp.Compare(b.Size, a.Size), strings.Compare(a.Name, b.Name)) })
	wanted, room := map[string]bool{".": true}, int64(MaxSize)
	for _, f := range files[:min(len(files), maxLarge)] {
		if f.Size > room {
			continue
		}
		room -= f.Size
		for name := f.Name; !wanted[name]; name = path.Dir(name) {
			wanted[name] = true
		}
	}
	all = slices.DeleteFunc(all, func(f found) bool { return !wanted[f.Name] })
	for i := range all {
		all[i].Links = min(all[i].Links, 1) // treat hard links as separate files, because each can be replaced on its own
	}
	return all
}
