package history

import (
	"cmp"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/store"
)

// Limits of the history. A record takes about 1 kB for four nodes and 100 kB for 16,384.
const (
	maxFiles = 1000
	maxBytes = 32 << 20
	suffix   = ".json.gz"
)

// Files stores one record per staging operation, named by start time, user and ID.
type Files struct {
	Dir string
	Log *slog.Logger

	mu sync.Mutex // held while writing or removing
}

type stored struct {
	statefile.Header
	control.Record
}

// nameEnd is how the file names of an operation's records end.
func nameEnd(id string) string { return "-" + store.Key(id)[:16] + suffix }

// userOf returns the uid in a file name. Names from early versions have none.
func userOf(name string) string {
	if parts := strings.Split(name, "-"); len(parts) > 2 {
		return parts[1]
	}
	return ""
}

// Save writes or replaces a record.
func (f *Files) Save(r control.Record) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	defer f.prune()
	return f.write(r)
}

func (f *Files) write(r control.Record) error {
	name := fmt.Sprintf("%020d-%d%s", r.Began.UnixNano(), r.UID, nameEnd(r.ID))
	return statefile.Write(filepath.Join(f.Dir, name), stored{statefile.Header{Version: statefile.Version}, r})
}

// prune removes the oldest records of the user with the largest share, so that one user cannot push out the others.
func (f *Files) prune() {
	const overhead = maxBytes / maxFiles // makes a share reflect both limits
	files, share := map[string][]fs.FileInfo{}, map[string]int64{}
	var count, total int64
	for _, name := range f.names() {
		if st, err := os.Stat(filepath.Join(f.Dir, name)); err == nil {
			user := userOf(name)
			files[user], share[user] = append(files[user], st), share[user]+st.Size()+overhead
			count, total = count+1, total+st.Size()
		}
	}
	for count > maxFiles || total > maxBytes {
		user := slices.MaxFunc(slices.Collect(maps.Keys(share)), func(a, b string) int { return cmp.Compare(share[a], share[b]) })
		oldest := files[user][0]
		statefile.Remove[stored](filepath.Join(f.Dir, oldest.Name()))
		files[user], share[user] = files[user][1:], share[user]-oldest.Size()-overhead
		count, total = count-1, total-oldest.Size()
	}
}

// full reports whether the history is at one of its limits, so that records may have been pruned.
func (f *Files) full() bool {
	var total, largest int64
	names := f.names()
	for _, name := range names {
		if st, err := os.Stat(filepath.Join(f.Dir, name)); err == nil {
			total, largest = total+st.Size(), max(largest, st.Size())
		}
	}
	return len(names) >= maxFiles || total+largest > maxBytes
}

// names lists the record files, oldest first.
func (f *Files) names() (names []string) {
	entries, _ := os.ReadDir(f.Dir)
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), suffix) {
			names = append(names, e.Name())
		}
	}
	return names
}

// newest yields the readable records of the given operations, or of all, newest first.
func (f *Files) newest(ids ...string) func(yield func(control.Record) bool) {
	wanted := map[string]bool{}
	for _, id := range ids {
		wanted[nameEnd(id)] = true
	}
	return func(yield func(control.Record) bool) {
		for _, name := range slices.Backward(f.names()) {
			if len(ids) > 0 && !wanted[name[max(0, strings.LastIndexByte(name, '-')):]] {
				continue
			}
			var r stored
			if err := statefile.Read(filepath.Join(f.Dir, name), &r); err != nil || r.ID == "" {
				f.Log.Warn("skipping an unreadable history record", "file", filepath.Join(f.Dir, name), "cause", err)
			} else if !yield(r.Record) {
				return
			}
		}
	}
}

// Find returns the newest record of an operation.
func (f *Files) Find(id string) (control.Record, error) {
	for r := range f.newest(id) {
		return r, nil
	}
	return control.Record{}, fs.ErrNotExist
}

// Update changes the newest record of an operation.
func (f *Files) Update(id string, change func(*control.Record) error) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	r, err := f.Find(id)
	if err == nil {
		err = change(&r)
	}
	if err != nil {
		return err
	}
	return f.write(r)
}
