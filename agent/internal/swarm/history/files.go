package history

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"log/slog"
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

	fileLimit, byteLimit int64                // 0: maxFiles and maxBytes
	onSave               func(control.Record) // may be nil

	updating sync.Mutex // held from reading a record until it is written back; lock it before mu
	mu       sync.Mutex // held while writing or removing
	listed   *listing   // nil until first needed
}

type stored struct {
	statefile.Header
	control.Record
}

// nameEnd is how the file names of an operation's records end.
func nameEnd(id string) string { return "-" + store.Key(id)[:16] + suffix }

func nameStart(r control.Record) string { return fmt.Sprintf("%020d-%d", r.Began.UnixNano(), r.UID) }

func fileName(r control.Record) string { return nameStart(r) + nameEnd(r.ID) }

func endOf(name string) string { return name[max(0, strings.LastIndexByte(name, '-')):] }

// hasAnyID returns a filter for the file names of the given operations, or of all.
func hasAnyID(ids []string) func(name string) bool {
	wanted := map[string]bool{}
	for _, id := range ids {
		wanted[nameEnd(id)] = true
	}
	return func(name string) bool { return len(ids) == 0 || wanted[endOf(name)] }
}

// Save writes or replaces a record.
func (f *Files) Save(r control.Record) error {
	f.updating.Lock()
	defer f.updating.Unlock()
	return f.write(r)
}

func (f *Files) write(r control.Record) error {
	if f.onSave != nil {
		f.onSave(r)
	}
	return f.saveAs(fileName(r), r)
}

// saveAs writes a file, and removes others that exceed the limits.
func (f *Files) saveAs(name string, r control.Record) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	path := filepath.Join(f.Dir, name)
	if err := statefile.Write(path, stored{statefile.Header{Version: statefile.Version}, r}); err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	f.listing().put(name, info.Size())
	for !f.hasRoom(0, 0) {
		statefile.Remove[stored](filepath.Join(f.Dir, f.listed.evict()))
	}
	return nil
}

// listing returns the directory's listing. The caller holds f.mu.
func (f *Files) listing() *listing {
	if f.listed == nil {
		f.listed = readListing(f.Dir)
	}
	return f.listed
}

func (f *Files) hasRoom(files, bytes int64) bool {
	l := f.listing()
	return int64(len(l.files))+files <= cmp.Or(f.fileLimit, maxFiles) && l.bytes+bytes <= cmp.Or(f.byteLimit, maxBytes)
}

// full reports whether the history is at one of its limits, so that records may have been pruned.
func (f *Files) full() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	var largest int64
	for _, file := range f.listing().files {
		largest = max(largest, file.size)
	}
	return !f.hasRoom(1, largest)
}

// open removes what a killed agent has left, and lists the directory.
func (f *Files) open() {
	f.mu.Lock()
	defer f.mu.Unlock()
	statefile.RemovePartial(f.Dir)
	f.listed = readListing(f.Dir)
}

// names lists the record files, oldest first.
func (f *Files) names() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	names := make([]string, len(f.listing().files))
	for i, file := range f.listed.files {
		names[i] = file.name
	}
	return names
}

// newest yields the readable records of the given operations, or of all, newest first.
func (f *Files) newest(ids ...string) iter.Seq[control.Record] { return f.read(hasAnyID(ids)) }

// read yields the readable records in the wanted files, newest first.
func (f *Files) read(wanted func(name string) bool) iter.Seq[control.Record] {
	return func(yield func(control.Record) bool) {
		for _, name := range slices.Backward(f.names()) {
			if !wanted(name) {
				continue
			}
			var r stored
			switch err := statefile.Read(filepath.Join(f.Dir, name), &r); {
			case errors.Is(err, fs.ErrNotExist):
			case err != nil || r.ID == "":
				f.Log.Warn("skipping an unreadable history record", "file", filepath.Join(f.Dir, name), "cause", err)
			case !yield(r.Record):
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
	f.updating.Lock()
	defer f.updating.Unlock()
	r, err := f.Find(id)
	if err == nil {
		err = change(&r)
	}
	if err != nil {
		return err
	}
	return f.write(r)
}
