package runtime

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// streamAccess lets a command open its standard streams again.
//
// A command without a terminal of its own gets the caller's descriptors. Many programs open /dev/stdout or its siblings, and the
// kernel then checks the permissions of the underlying file again. That check can fail if root runs a command as another user.
// The user's ID may belong to somebody else on the node, so the user has access only while the command runs.
type streamAccess struct {
	mu    sync.Mutex
	loans []loan
	ended bool // The stage is about to exit, so a new loan would not be ended.
}

// The permission bits of other users, and all bits of a mode that chmod sets.
const (
	mayRead  = 0o4
	mayWrite = 0o2
	modeBits = 0o7777
)

// grant gives the user of p access to the standard streams. If that fails, the command can still use the descriptors.
func (a *streamAccess) grant(p process) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ended || p.Unprivileged || p.UID == 0 {
		return
	}
	for fd := range firstExtra {
		var st unix.Stat_t
		needed := neededPermissions(fd)
		switch {
		case unix.Fstat(fd, &st) != nil || st.Mode&needed == needed:
		case isAnonymousPipe(fd):
			_ = unix.Fchmod(fd, 0o666) // The pipe has no name, so only the processes that hold it can reach it.
		default:
			// If the front is killed, the stage has to live long enough to end the loan. The stage exits in passSignals then.
			_, _, _ = syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_PDEATHSIG, 0, 0)
			l, err := joinLoan(fd, fmt.Sprintf(recordPath, st.Dev, st.Ino), p, needed)
			if err == nil {
				a.loans = append(a.loans, l)
			}
		}
	}
}

// revoke undoes grant. It may be called at any time, more than once.
func (a *streamAccess) revoke() (err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, l := range a.loans {
		err = errors.Join(err, l.leave())
	}
	a.loans, a.ended = nil, true
	if err != nil {
		// The error is not wrapped, because ENOSPC would be reported as a full writable layer.
		return fmt.Errorf("restoring the permissions of the standard streams: %v", err)
	}
	return nil
}

// neededPermissions returns what a command needs to open fd again. Programs that seek often open their output for reading too.
func neededPermissions(fd int) uint32 {
	flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFL, 0)
	if err != nil || flags&unix.O_ACCMODE == unix.O_RDONLY {
		return mayRead
	}
	return mayRead | mayWrite
}

// mayOpen reports whether a file's mode gives the needed permissions to the user of p, who is not the file's owner.
func (p process) mayOpen(st *unix.Stat_t, needed uint32) bool {
	if int(st.Gid) == p.GID || slices.Contains(p.Groups, int(st.Gid)) {
		needed <<= 3
	}
	return st.Mode&needed == needed
}

func isAnonymousPipe(fd int) bool {
	var st unix.Statfs_t
	return unix.Fstatfs(fd, &st) == nil && st.Type == unix.PIPEFS_MAGIC
}

// A loan is a run's temporary access to one of the caller's files. Runs that use the same file share a record of its original
// state, and the last of them restores that state. The runs lock the record, because the file's own locks belong to the caller.
type loan struct {
	fd     int
	record *os.File // The record holds an original as JSON.
	dir    *os.Root // The record's directory stays open because the stage may change its root. It is nil for a record in memory.
}

// recordPath is the format of a record's path. Its arguments are the file's device and inode numbers.
const recordPath = "/run/muster-stream-%d-%d"

// The bytes of a record that runs lock.
const (
	editLock = iota // A run holds this lock exclusively while it changes the record or the file.
	useLock         // Every run that takes part in the loan shares this lock.
)

// An original is what is needed to undo the changes to a file.
type original struct {
	UID, GID, Mode uint32
	ACL            acl    // The ACL is nil unless it was changed.
	Borrower       uint32 // The user who was made the owner, or 0.
	ChangedBits    uint32 // Only these bits of Mode are restored, so that the caller may change the others meanwhile.
}

// joinLoan gives the user of p the needed permissions on fd, and notes the changes in the record at path.
func joinLoan(fd int, path string, p process, needed uint32) (loan, error) {
	dir, record, err := openRecord(path)
	if err != nil {
		// Without a writable /run, the loan works for a single run.
		record, err = memoryFile("stream-record")
	}
	if err != nil {
		return loan{}, err
	}
	l := loan{fd, record, dir}
	if lockByte(record, unix.F_OFD_SETLK, unix.F_WRLCK, useLock) == nil {
		_ = record.Truncate(0) // The record of a killed run may describe an earlier file with the same inode number.
	}
	_ = lockByte(record, unix.F_OFD_SETLK, unix.F_RDLCK, useLock) // Only the holder of editLock could be in the way.
	o := l.read()
	o.lend(fd, p, needed)
	err = json.NewEncoder(io.NewOffsetWriter(record, 0)).Encode(o)
	_ = lockByte(record, unix.F_OFD_SETLK, unix.F_UNLCK, editLock)
	if err != nil {
		return loan{}, errors.Join(err, o.restore(fd), l.leave())
	}
	return l, nil
}

// openRecord opens or creates a record and takes its editLock.
func openRecord(path string) (dir *os.Root, record *os.File, err error) {
	dir, err = os.OpenRoot(filepath.Dir(path))
	if err != nil {
		return nil, nil, err
	}
	for err == nil {
		record, err = dir.OpenFile(filepath.Base(path), os.O_RDWR|os.O_CREATE, 0o600)
		if err != nil {
			break
		}
		var st unix.Stat_t
		err = errors.Join(lockByte(record, unix.F_OFD_SETLKW, unix.F_WRLCK, editLock), unix.Fstat(int(record.Fd()), &st))
		if err == nil && st.Nlink > 0 { // The previous holder of the lock may have removed the record.
			return dir, record, nil
		}
		_ = record.Close()
	}
	_ = dir.Close()
	return nil, nil, err
}

func lockByte(f *os.File, command int, kind int16, offset int64) error {
	for {
		err := unix.FcntlFlock(f.Fd(), command, &unix.Flock_t{Type: kind, Start: offset, Len: 1})
		if !errors.Is(err, unix.EINTR) {
			return os.NewSyscallError("fcntl", err)
		}
	}
}

// read returns the content of the record. A new record has no changes to undo.
func (l loan) read() (o original) {
	_ = json.NewDecoder(io.NewSectionReader(l.record, 0, math.MaxInt64)).Decode(&o)
	return o
}

// leave ends this run's part in the loan, and restores the file unless another run still uses it.
func (l loan) leave() error {
	defer l.record.Close()
	if l.dir == nil {
		return l.read().restore(l.fd)
	}
	defer l.dir.Close()
	err := lockByte(l.record, unix.F_OFD_SETLKW, unix.F_WRLCK, editLock)
	if err != nil {
		return err
	}
	if lockByte(l.record, unix.F_OFD_SETLK, unix.F_WRLCK, useLock) != nil {
		return lockByte(l.record, unix.F_OFD_SETLK, unix.F_UNLCK, useLock)
	}
	err = l.read().restore(l.fd)
	_ = l.dir.Remove(filepath.Base(l.record.Name())) // The next run would ignore the record.
	return err
}

// lend adds an ACL entry for the user of p. If the file cannot have one, as a terminal cannot, the user becomes the owner.
func (o *original) lend(fd int, p process, needed uint32) {
	var st unix.Stat_t
	if unix.Fstat(fd, &st) != nil || int(st.Uid) == p.UID {
		return
	}
	if o.ACL == nil && o.Borrower == 0 {
		o.UID, o.GID, o.Mode = st.Uid, st.Gid, st.Mode
	}
	list, err := readACL(fd, st.Mode)
	if _, extended := list.mask(); !extended && p.mayOpen(&st, needed) {
		return
	}
	if err == nil {
		err = list.granting(uint32(p.UID), uint16(needed)).write(fd)
	}
	if err == nil {
		o.ChangedBits |= needed << 3 &^ st.Mode // The group's bits of the mode show the ACL's mask.
		if o.ACL == nil {
			o.ACL = list
		}
		return
	}
	err = unix.Fchown(fd, p.UID, -1)
	if err == nil {
		o.Borrower, o.ChangedBits = uint32(p.UID), modeBits // An owner can change any bit.
	}
}

// restore undoes lend. A file that has gone meanwhile, as it can on NFS, needs nothing.
func (o original) restore(fd int) error {
	if o.ACL == nil && o.Borrower == 0 {
		return nil
	}
	var st unix.Stat_t
	err := unix.Fstat(fd, &st)
	if errors.Is(err, unix.ESTALE) || errors.Is(err, unix.ENOENT) {
		return nil
	}
	if err != nil {
		return os.NewSyscallError("fstat", err)
	}
	if o.Borrower != 0 && st.Uid == o.Borrower { // Otherwise the caller has chosen another owner meanwhile.
		err = os.NewSyscallError("chown", unix.Fchown(fd, int(o.UID), int(o.GID)))
	}
	if o.ACL != nil {
		err = errors.Join(err, o.ACL.write(fd))
	}
	mode := st.Mode&^o.ChangedBits | o.Mode&o.ChangedBits
	return errors.Join(err, os.NewSyscallError("chmod", unix.Fchmod(fd, mode&modeBits)))
}

func memoryFile(name string) (*os.File, error) {
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), name), nil
}
