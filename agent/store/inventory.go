package store

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// inventoryFile lists the store's blobs and image records, so that a lookup reads no directory and no unrelated record. It is directly
// in filesDir, where earlier releases count it and leave it alone. See listing for its format.
const inventoryFile = filesDir + "/inventory"

const (
	// inventoryWait bounds the wait for another process's change. A change without the lock only causes a rebuild.
	inventoryWait = 250 * time.Millisecond
	// inventorySlack is how many bytes the file may grow beyond twice its size before it is rebuilt.
	inventorySlack = 64 << 10
)

// listedDirs are the directories that the inventory describes.
var listedDirs = []string{blobsDir, plainDir, imagesDir}

// An inventory is this process's access to inventoryFile.
//
// Every change to listedDirs appends to the file, and then saves a fingerprint of the directories, the file and the boot in the usage page.
// After a reboot, a crash in between, or a change by a cleaner or an earlier release, the fingerprint differs. The file is then rebuilt,
// and the usage is counted again.
type inventory struct {
	s *Store

	mu         sync.Mutex // taken after the store's lock
	listing    listing
	generation int64 // of the file that listing is from
	offset     int64 // how much of that file is in listing
}

// sharedInventory is the inventory's part of the usage page.
type sharedInventory struct {
	fingerprint atomic.Uint64
	generation  atomic.Int64 // changes with every rebuild
	allowance   atomic.Int64 // bytes that may be appended before the next rebuild
	counted     atomic.Bool  // whether the usage counter and the marks of files in use can be trusted
}

const inventoryOffset = 128

func (v *inventory) shared(f func(*sharedInventory)) {
	v.s.usage.access(func(page []byte) { f((*sharedInventory)(unsafe.Pointer(&page[inventoryOffset]))) })
}

// fingerprint includes the change times, because systemd-tmpfiles restores the modification time of a directory that it has cleaned.
func (v *inventory) fingerprint() uint64 {
	h := fnv.New64a()
	fmt.Fprintln(h, v.s.self.Boot)
	for _, name := range append([]string{inventoryFile}, listedDirs...) {
		var st unix.Stat_t
		_ = unix.Lstat(v.s.path(name), &st) // a missing one has zeros
		fmt.Fprintln(h, st.Ino, st.Size, st.Mtim.Nano(), st.Ctim.Nano())
	}
	return h.Sum64()
}

func (v *inventory) isCurrent() (is bool) {
	now := v.fingerprint()
	v.shared(func(p *sharedInventory) { is = p.fingerprint.Load() == now && p.allowance.Load() > 0 })
	return is
}

// markCurrent saves the fingerprint. It backdates the directories, so that even a change in the same clock tick shows.
func (v *inventory) markCurrent() {
	for _, dir := range listedDirs {
		_ = os.Chtimes(v.s.path(dir), time.Time{}, time.Now().Add(-2*time.Second))
	}
	now := v.fingerprint()
	v.shared(func(p *sharedInventory) { p.fingerprint.Store(now) })
}

// lockOthers excludes other processes, and reports whether that has worked. The caller holds v.mu, and calls unlock in any case.
func (v *inventory) lockOthers() (unlock func(), locked bool) {
	dir, err := os.Open(v.s.path(filesDir))
	if err != nil {
		return func() {}, false
	}
	err = ifSupported(waitFlockFor(dir, unix.LOCK_EX, inventoryWait))
	return func() {
		_ = tryFlock(dir, unix.LOCK_UN) // a forked child may have the descriptor too
		_ = dir.Close()
	}, err == nil
}

// change calls do, which creates, replaces or removes the file at path. If that succeeds, line is appended to the inventory. A removal
// has no line, because lookups check that a file exists.
func (v *inventory) change(path, line string, do func() error) error {
	if !slices.ContainsFunc(listedDirs, func(dir string) bool { return v.s.path(dir) == filepath.Dir(path) }) {
		return do()
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	unlock, locked := v.lockOthers()
	defer unlock()
	wasCurrent := locked && v.isCurrent()
	if err := do(); err != nil {
		return err
	}
	if !wasCurrent {
		// The process that has the lock may be about to save a fingerprint that includes this change.
		v.shared(func(p *sharedInventory) { p.allowance.Store(0) })
		return nil
	}
	if err := v.appendLine(line); err == nil {
		v.markCurrent()
	}
	return nil
}

func (v *inventory) appendLine(line string) error {
	if line == "" {
		return nil
	}
	f, err := os.OpenFile(v.s.path(inventoryFile), os.O_WRONLY|os.O_APPEND|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.WriteString(line); err != nil {
		return err
	}
	size, err := f.Seek(0, io.SeekCurrent)
	v.s.used().Add((blocks(size) - blocks(size-int64(len(line)))) * BlockSize)
	v.shared(func(p *sharedInventory) { p.allowance.Add(-int64(len(line))) })
	return err
}

// refresh rebuilds the inventory if it is outdated.
func (v *inventory) refresh() {
	v.mu.Lock()
	defer v.mu.Unlock()
	unlock, locked := v.lockOthers()
	defer unlock()
	if !v.isCurrent() {
		v.rebuild(locked)
	}
}

// lookUp calls find with the current listing. It reads only what has been appended since the last call.
func (v *inventory) lookUp(find func(listing)) {
	v.mu.Lock()
	defer v.mu.Unlock()
	unlock, locked := v.lockOthers()
	defer unlock()
	err := errStale
	if v.isCurrent() {
		err = v.readAppended()
	}
	if err != nil {
		v.rebuild(locked)
	}
	find(v.listing)
}

func (v *inventory) readAppended() error {
	var generation int64
	v.shared(func(p *sharedInventory) { generation = p.generation.Load() })
	if generation != v.generation || v.offset == 0 {
		v.listing, v.generation, v.offset = newListing(), generation, 0
	}
	f, err := os.OpenFile(v.s.path(inventoryFile), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil || size < v.offset {
		return cmp.Or(err, errStale)
	}
	text := make([]byte, size-v.offset)
	if _, err := f.ReadAt(text, v.offset); err != nil {
		return err
	}
	v.offset = size
	return v.listing.add(string(text))
}

// rebuild makes the listing from the directories. If it is not saved, as on a full disk, the next lookup makes it again.
func (v *inventory) rebuild(save bool) {
	before := v.fingerprint()
	text, complete := v.s.describeContents()
	v.listing, v.offset = newListing(), 0
	_ = v.listing.add(text) // describeContents writes only valid lines
	v.shared(func(p *sharedInventory) { p.counted.Store(false) })
	if !save || !complete || v.fingerprint() != before {
		return
	}
	v.shared(func(p *sharedInventory) {
		p.fingerprint.Store(0)
		p.generation.Store(rand.Int64())
		p.allowance.Store(int64(len(text)) + inventorySlack)
	})
	_ = os.Remove(v.s.path(inventoryFile))
	if err := os.WriteFile(v.s.path(inventoryFile), []byte(text), 0o600); err == nil {
		v.markCurrent()
	}
}
