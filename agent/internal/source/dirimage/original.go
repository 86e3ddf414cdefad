package dirimage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
)

const (
	// compareChunk is how much of a file and of its copy is compared at once.
	compareChunk = 2 << 20
	// While a file's attributes keep changing, every read needs a comparison. Reads are then enlarged to restlessRead bytes,
	// and fail after maxRestless of them in a row, because their cost grows with the square of the file's size.
	restlessRead = 32 << 20
	maxRestless  = 256
	// aheadLifetime is how long the result of an enlarged read is kept after its last use.
	aheadLifetime = 10 * time.Second
)

var (
	errOverwritten = fmt.Errorf("%w: a part that this node has already read was overwritten", userfile.ErrChanged)
	errRestless    = fmt.Errorf("%w: its attributes keep changing", userfile.ErrChanged)
	errTruncated   = fmt.Errorf("%w: it was truncated", userfile.ErrChanged)
	errRecordLost  = fmt.Errorf("%w, and the mount's server has been replaced since", userfile.ErrChanged)
)

// An Original is a file that a mount covers with a copy of its listed version. It implements lazyfs.Original.
//
// Attributes cannot tell touch from a write, and the kernel serves cached pages without asking. So an Original records a checksum
// of all that is served, and reads a changed file only if the file still has those bytes. Programs thus see a single version.
// Their locks do not reach the original, so a changed file is not read while a writer has locked it.
type Original struct {
	dir        *userfile.Dir
	name       string
	listedSize int64

	turn    chan struct{} // guards the fields up to mu; inTurn takes it by sending an element
	equal   userfile.Stat // the path's attributes when its content last matched the copy
	differs userfile.Stat // the path's attributes when its content last differed from the copy
	refused userfile.Stat // the pinned file's attributes when it last lacked the served bytes

	mu          sync.Mutex  // never held during I/O
	served      servedPages // nil if there is no complete record, in which case no change is followed
	restless    int         // how many reads in a row have needed a comparison
	ahead       []byte      // the result of an enlarged read
	aheadAt     int64       // its offset
	aheadExpiry *time.Timer // frees it
	reported    int64       // the size that the kernel was last given

	// Changing these fields requires both turn and mu. Either is enough to read them.
	pinned   *userfile.Pinned // the inode that programs have opened
	accepted userfile.Stat    // its attributes when it last had the served bytes; zero if it never had them
	size     int64            // as programs see it
	switched *atomic.Uint32   // 1 once programs read a changed original instead of the copy
}

func newOriginal(dir *userfile.Dir, name string, listed userfile.Stat, resumed bool) *Original {
	f := &Original{
		dir: dir, name: name, listedSize: listed.Size, size: listed.Size, reported: listed.Size, equal: listed,
		turn: make(chan struct{}, 1), switched: new(atomic.Uint32),
	}
	// Other users read a public mount with the listed permissions, which say nothing about who may read later content.
	if !resumed && !dir.Public() {
		f.served = servedPages{}
	}
	return f
}

// Attach gives f the word in which all servers of the mount record that the copy is no longer used.
func (f *Original) Attach(state *atomic.Uint32) { f.switched = state }

// inTurn runs fn while it holds the turn, and adds the file's name to an error.
func (f *Original) inTurn(ctx context.Context, fn func() error) error {
	select {
	case f.turn <- struct{}{}:
		defer func() { <-f.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	err := fn()
	if err != nil {
		return f.dir.PathError(f.name, err)
	}
	return nil
}

// Check returns an error unless a program that opens the file now will read what the path currently has.
func (f *Original) Check(ctx context.Context, copied io.ReaderAt, isCached func() bool) error {
	return f.inTurn(ctx, func() error { return f.check(ctx, copied, isCached) })
}

func (f *Original) check(ctx context.Context, copied io.ReaderAt, isCached func() bool) error {
	path, now, err := f.dir.Follow(ctx, f.name)
	switch {
	case err != nil:
		return err
	case now.Denied != nil:
		return now.Denied
	case path == "", f.pinned == nil && now.Size != f.size, f.dir.Public() && path != f.dir.Abs(f.name):
		return userfile.ErrChanged
	}
	if f.pinned == nil {
		pinned, _ := f.dir.Pin(ctx, path, now.Number) // after an error, the copy is still usable
		f.mu.Lock()
		f.pinned = pinned
		f.mu.Unlock()
	}
	isPinned := f.pinned != nil && f.pinned.Number == now.Number
	keepCopy := f.UsesCopy() &&
		(f.isUnchanged(ctx, path, now.Stat) || isCached() && f.compareWithCopy(ctx, path, now.Stat, copied) == nil)
	if !keepCopy {
		// A file without links has been found by a name that the file system's client still has in its cache.
		if isPinned && now.Links > 0 {
			before := f.size
			err = f.followChange(ctx)
			// If only the path has a new size, it leads to a replacement with the same inode number.
			if err == nil && (now.Size == before || f.size != before) {
				return nil
			}
		}
		err = f.compareWithCopy(ctx, path, now.Stat, copied)
		if err != nil {
			return err
		}
	}
	f.equal = now.Stat
	if isPinned {
		f.mu.Lock()
		f.accepted = now.Stat
		f.mu.Unlock()
	}
	return nil
}

func (f *Original) isUnchanged(ctx context.Context, path string, now userfile.Stat) bool {
	if now.Version != f.equal.Version || now.ChangeTime != f.equal.ChangeTime {
		return false
	}
	if now.Number == f.equal.Number {
		return true
	}
	// The inode numbers differ. Check the file with an empty read, because File.Read tolerates inode numbers that differ between nodes.
	_, err := f.dir.File([]string{path}, f.equal, false).Read(ctx, nil, 0)
	return err == nil
}

// compareWithCopy returns nil if the copy is in use and equals the file at path, as it does after a repeated download.
func (f *Original) compareWithCopy(ctx context.Context, path string, now userfile.Stat, copied io.ReaderAt) error {
	if !f.UsesCopy() || now.Size != f.listedSize || now == f.differs {
		return userfile.ErrChanged
	}
	now.AwaitClockTick() // ensures that a write after the comparison changes the timestamps
	file := f.dir.File([]string{path}, now, false)
	a, b := make([]byte, compareChunk), make([]byte, compareChunk)
	for off := int64(0); off < now.Size; off += compareChunk {
		n := min(compareChunk, now.Size-off)
		_, err := copied.ReadAt(a[:n], off)
		if err == nil {
			_, err = file.Read(ctx, b[:n], off)
		}
		if err != nil {
			return err
		}
		if !bytes.Equal(a[:n], b[:n]) {
			f.differs = now
			return userfile.ErrChanged
		}
	}
	return nil
}

// UsesCopy reports whether reads should try the copy.
func (f *Original) UsesCopy() bool { return f.switched.Load() == 0 }

// Admit reports whether consecutive pieces of the copy may be served, and records them if so. It refuses parts of pages, which
// only direct I/O asks for.
func (f *Original) Admit(off int64, pieces [][]byte) bool {
	if slices.ContainsFunc(pieces, func(p []byte) bool { return len(p)%servedPageSize != 0 }) {
		data := slices.Concat(pieces...)
		if len(data)%servedPageSize != 0 && off+int64(len(data)) != f.listedSize {
			return false
		}
		pieces = [][]byte{data}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.UsesCopy() || off%servedPageSize != 0 {
		return false
	}
	for _, p := range pieces {
		f.record(off, p)
		off += int64(len(p))
	}
	return true
}

// AdmitAll allows the whole copy to be served without calls of Admit, after which the file keeps its listed version. It returns false
// if programs already read a changed original.
func (f *Original) AdmitAll() bool {
	f.discardRecord()
	return f.UsesCopy()
}

// discardRecord forgets the served pages if the copy is in use. Without that record, f never switches to a changed original.
func (f *Original) discardRecord() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.UsesCopy() {
		f.served = nil
	}
}

// record adds to the served pages. The caller holds mu.
func (f *Original) record(off int64, data []byte) {
	if f.served != nil {
		f.served.add(off, data)
	}
}

// Size returns the size of the version that programs read. It never waits for the turn.
func (f *Original) Size(ctx context.Context) (int64, error) {
	f.followSize(ctx)
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.served == nil && !f.UsesCopy() { // the listed size could make a longer version end early without an error
		return 0, f.dir.PathError(f.name, errRecordLost)
	}
	f.reported = f.size
	return f.size, nil
}

// followSize follows a change of the pinned file's size, unless the turn is taken. Once pages have been served, it leaves growth
// to Check and Read, because each stat would need a comparison for as long as somebody appends.
func (f *Original) followSize(ctx context.Context) {
	select {
	case f.turn <- struct{}{}:
		defer func() { <-f.turn }()
	default:
		return
	}
	if f.pinned == nil {
		return
	}
	now, err := f.pinned.Stat(ctx, f.accepted)
	if err != nil || now.Size == f.size {
		return
	}
	f.mu.Lock()
	end := f.served.end()
	f.mu.Unlock()
	if end == 0 || end <= now.Size && now.Size < f.size {
		_ = f.followChange(ctx) // after an error, programs stay with the version that they have
	}
}

// Read returns n bytes of the inode that programs have opened, or fewer at its end.
func (f *Original) Read(ctx context.Context, copied io.ReaderAt, off, n int64) ([]byte, error) {
	skip := off % servedPageSize
	start, length := off-skip, (skip+n+servedPageSize-1)/servedPageSize*servedPageSize
	data, err := f.readUnchanged(ctx, start, length)
	if errors.Is(err, userfile.ErrChanged) {
		err = f.inTurn(ctx, func() (err error) {
			if f.accepted == (userfile.Stat{}) { // an earlier server has answered the open, or Pin has failed
				err = f.check(ctx, copied, func() bool { return false })
			}
			if err == nil {
				data, err = f.readChanged(ctx, start, length)
			}
			return err
		})
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	// The kernel may pad a short reply with zeros up to the size that it knows.
	if err == nil && start+int64(len(data)) < min(off+n, f.reported) {
		return nil, f.dir.PathError(f.name, errTruncated)
	}
	return data[min(skip, int64(len(data))):min(skip+n, int64(len(data)))], err
}

// readUnchanged reads whole pages without the turn, and may return more than n bytes. It returns ErrChanged unless the file
// still has the accepted attributes.
func (f *Original) readUnchanged(ctx context.Context, off, n int64) ([]byte, error) {
	f.mu.Lock()
	pinned, before, data := f.pinned, f.accepted, f.fromAhead(off, n)
	f.mu.Unlock()
	switch {
	case data != nil:
		return data, nil
	case before == userfile.Stat{}:
		return nil, userfile.ErrChanged
	}
	var now userfile.Stat
	data, err := pinned.Read(ctx, off, n)
	if err == nil {
		now, err = pinned.Stat(ctx, before)
	}
	if err != nil {
		return nil, f.dir.PathError(f.name, err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if now != before || f.accepted != before {
		return nil, userfile.ErrChanged
	}
	f.record(off, data)
	f.restless = 0
	return data, nil
}

// fromAhead returns at least n bytes of the last enlarged read, or nil. The caller holds mu.
func (f *Original) fromAhead(off, n int64) []byte {
	if f.ahead == nil || off < f.aheadAt || off+n > f.aheadAt+int64(len(f.ahead)) {
		return nil
	}
	f.aheadExpiry.Reset(aheadLifetime)
	return f.ahead[off-f.aheadAt:]
}

// keepAhead keeps recorded pages for fromAhead. The caller holds mu.
func (f *Original) keepAhead(off int64, data []byte) {
	if f.aheadExpiry != nil {
		f.aheadExpiry.Stop()
	}
	f.ahead, f.aheadAt = data, off
	f.aheadExpiry = time.AfterFunc(aheadLifetime, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.ahead = nil
	})
}

// readChanged is like readUnchanged, but follows changes. The caller holds the turn.
func (f *Original) readChanged(ctx context.Context, off, n int64) ([]byte, error) {
	f.mu.Lock()
	ahead, restless := f.fromAhead(off, n), f.restless
	f.mu.Unlock()
	switch {
	case f.pinned == nil:
		return nil, userfile.ErrChanged
	case ahead != nil:
		return ahead, nil
	case restless > 1:
		n = max(n, restlessRead)
	}
	before := f.accepted
	err := f.followChange(ctx)
	if err != nil {
		return nil, err
	}
	data, err := f.pinned.Read(ctx, off, n)
	if err != nil {
		return nil, err
	}
	f.mu.Lock()
	f.record(off, data)
	f.mu.Unlock()
	err = f.followChange(ctx)
	if err != nil {
		f.discardRecord() // the pages just recorded may be from a changed file, so the record no longer describes what was served
		return nil, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.restless++
	switch {
	case f.accepted == before:
		f.restless, f.ahead = 0, nil
	case f.restless > maxRestless:
		return nil, errRestless
	default:
		f.keepAhead(off, data)
	}
	return data, nil
}

// followChange returns nil if the pinned file has all the bytes that have been served. If the file has changed, the copy is
// then no longer used.
func (f *Original) followChange(ctx context.Context) error {
	now, err := f.pinned.Stat(ctx, f.accepted)
	switch {
	case err != nil:
		return err
	case now == userfile.Stat{}: // it was removed before it was ever accepted
		return userfile.ErrChanged
	case now == f.accepted:
		return nil
	case now == f.refused:
		return errOverwritten
	}
	f.mu.Lock()
	recorded := f.served != nil
	f.mu.Unlock()
	if recorded {
		now.AwaitClockTick()
		err = f.pinned.Refresh(ctx)
	}
	// Reads continue during the comparison, so repeat it for what they add.
	for compared := (servedPages{}); err == nil; {
		var rest servedPages
		rest, err = f.accept(now, compared)
		if len(rest) == 0 {
			return err
		}
		err = f.compareServed(ctx, rest)
		maps.Copy(compared, rest)
	}
	if err == errOverwritten {
		f.refused = now
	}
	return err
}

// accept makes now the version that programs read, or returns the served pages that have to be compared first.
func (f *Original) accept(now userfile.Stat, compared servedPages) (servedPages, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	rest := f.served.without(compared)
	switch {
	case len(rest) > 0:
		return rest, nil
	case f.served != nil:
		f.switched.Store(1)
	case now == f.differs || !isOnlyUnlinked(f.accepted, now):
		return nil, userfile.ErrChanged
	}
	f.accepted, f.size = now, now.Size
	return nil, nil
}

// isOnlyUnlinked reports whether the loss of a name explains a file's new attributes.
func isOnlyUnlinked(was, now userfile.Stat) bool {
	return now.Version == was.Version && now.Number == was.Number && now.Links < was.Links &&
		now.Mode == was.Mode && now.UID == was.UID && now.GID == was.GID
}

func (f *Original) compareServed(ctx context.Context, served servedPages) error {
	for _, n := range slices.Sorted(maps.Keys(served)) {
		data, err := f.pinned.Read(ctx, n*servedBlockSize, servedBlockSize)
		if err != nil {
			return err
		}
		if b := served[n]; !b.matches(data) {
			return errOverwritten
		}
	}
	return nil
}
