package apptainer

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// Most quotas show only when a write fails, and by then the job's own writes fail too. So optional writes stop after the first failure,
// until something has changed. No file can be created at a quota. CheckRoom therefore writes roomFile beforehand, with the circumstances
// of the attempt, and NoteFailure only changes its mode.
const (
	roomFile    = "room"
	tryingMode  = 0o600
	failedMode  = 0o400
	refusedMode = 0o500 // CheckRoom has found too little space; it looks again each time, but reports that only once
	// failureTTL allows for changes that cannot be seen, such as deleted files elsewhere in the home directory.
	failureTTL = 7 * 24 * time.Hour
)

// ErrWasFull means that an earlier write has failed for lack of space, which was reported then.
var ErrWasFull = errors.New("the quota was reached earlier")

// IsFull reports whether a write has failed for lack of space or quota.
func IsFull(err error) bool { return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) }

// RoomPath is the file whose removal ends WasFull.
func (c Cache) RoomPath() string { return filepath.Join(c.workDir(), roomFile) }

// CheckRoom is called before an optional write. It returns ErrWasFull, or ENOSPC unless there is room for n bytes plus a reserve. The
// reserve keeps data cached for later jobs from using up space that the running job needs.
func (c Cache) CheckRoom(n int64) error {
	if n == 0 {
		return nil
	}
	if c.WasFull() {
		return ErrWasFull
	}
	// The reserve includes n/4 because a SIF can be 25% larger than expected.
	reserve, room := min(n, 1e9+n/4), hostpath.QuotaLeft(string(c))
	var st unix.Statfs_t
	if err := unix.Statfs(string(c), &st); err == nil && st.Blocks > 0 {
		room = int64(min(uint64(room), st.Bavail*uint64(st.Frsize)))
	}
	fits := n+reserve <= room
	if !fits && c.hasMark(refusedMode) {
		return ErrWasFull
	}
	_ = os.Chmod(c.RoomPath(), tryingMode)
	err := os.WriteFile(c.RoomPath(), []byte(c.circumstances()), tryingMode)
	switch {
	case !fits:
		_ = os.Chmod(c.RoomPath(), refusedMode)
		return fmt.Errorf("%d MB would leave too little space in %s: %w", n/1e6, c, unix.ENOSPC)
	case IsFull(err):
		return err
	}
	return nil
}

// PrepareNote writes the file that NoteFailure needs, before other files can exhaust a quota on their number.
func (c Cache) PrepareNote() {
	if !slices.ContainsFunc([]os.FileMode{tryingMode, failedMode, refusedMode}, c.hasMark) {
		_ = os.Chmod(c.RoomPath(), tryingMode)
		_ = os.WriteFile(c.RoomPath(), []byte(c.circumstances()), tryingMode) // CheckRoom tries again
	}
}

// NoteFailure makes WasFull true if an optional write has failed for lack of space.
func (c Cache) NoteFailure(err error) {
	if IsFull(err) {
		_ = os.Chmod(c.RoomPath(), failedMode) // otherwise the next job tries again
	}
}

// WasFull reports whether an optional write has failed for lack of space, and nothing has changed since.
func (c Cache) WasFull() bool { return c.hasMark(failedMode) }

func (c Cache) hasMark(mode os.FileMode) bool {
	info, err := freshStat(c.RoomPath())
	if err != nil || info.Mode().Perm() != mode || time.Since(info.ModTime()) > failureTTL {
		return false
	}
	then, _ := os.ReadFile(c.RoomPath())
	return string(then) == c.circumstances()
}

// circumstances change when a SIF is added or deleted, or the size of the file system changes, which is how many show a quota. The free
// space does not count, because other users change it all the time.
func (c Cache) circumstances() string {
	var st unix.Statfs_t
	_ = unix.Statfs(string(c), &st)
	text := fmt.Sprintf("%.1e", float64(st.Blocks)*float64(st.Frsize))
	for _, dir := range []string{"oci-tmp", "oras"} {
		if info, err := freshStat(c.path(dir)); err == nil {
			text += fmt.Sprint(" ", info.ModTime().Unix())
		}
	}
	return text + "\n"
}
