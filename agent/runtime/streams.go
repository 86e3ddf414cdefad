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

	"golang.org/x/sys/unix"
)

// streamAccess lets a command reopen its standard streams by path.
//
// A command without a terminal of its own gets the caller's descriptors. Many programs open /dev/stdout or its siblings, and the
// kernel then checks the permissions of the underlying file again. That check can fail if root runs a command as another user.
// streamAccess therefore grants that user access to the file. It revokes the access when the command exits, because the same
// UID may belong to somebody else on the node.
type streamAccess struct {
	mu    sync.Mutex
	loans []loan
	// ended is set by revoke and prevents further grants. The process is about to exit, so it would never revoke them.
	ended bool
}

// mayRead and mayWrite are the permission bits for "others". modeBits covers all bits that chmod can set.
const (
	mayRead  = 0o4
	mayWrite = 0o2
	modeBits = 0o7777
)

// grant gives the user of p access to the standard streams that are the caller's. If that fails, the command can still use the descriptors.
func (a *streamAccess) grant(p process, streams []*os.File) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ended || p.Unprivileged || p.UID == 0 {
		return
	}
	for fd, stream := range streams {
		var st unix.Stat_t
		needed := neededPermissions(fd)
		switch {
		case int(stream.Fd()) != fd: // a second terminal
		case unix.Fstat(fd, &st) != nil || st.Mode&needed == needed:
		case isAnonymousPipe(fd):
			// Give all users access. This is safe because only the processes that hold an anonymous pipe can reach it.
			_ = unix.Fchmod(fd, 0o666)
		default:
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
		// Use %v instead of %w, because a wrapped ENOSPC would be misreported as a full writable layer.
		return fmt.Errorf("restoring the permissions of the standard streams: %v", err)
	}
	return nil
}

// neededPermissions returns the permission bits that a command needs to reopen fd. A writable descriptor also needs read
// permission, because programs that seek in their output often open it for both reading and writing.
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

// A loan is the temporary access of a container's user to one of the caller's files. Several runs (containers) may use the same
// file at once. They share a record file that holds the file's original owner and permissions, and the last run to finish
// restores them. The runs lock the record file instead of the caller's file, whose locks the caller may be using.
type loan struct {
	fd     int
	record *os.File // The record file holds the JSON encoding of an "original" struct.
	// dir is the record's directory, or nil if the record is in memory. It is kept open because this process may change its root.
	dir *os.Root
}

// recordPath is the format of a record's path. Its arguments are the file's device and inode numbers.
const recordPath = "/run/muster-stream-%d-%d"

// Offsets of the bytes in a record file that are used as byte-range locks.
const (
	editLock = iota // A run holds this lock exclusively while it changes the record or the file.
	useLock         // Every run holds this lock in shared mode for as long as it uses the file.
)

// An original holds a file's original owner and permissions, and says which of them have to be restored.
type original struct {
	UID, GID, Mode uint32
	ACL            acl    // The original ACL, or nil if lend has not changed the ACL.
	Borrower       uint32 // The UID of the file's temporary owner, or 0 if lend has not changed the owner.
	ChangedBits    uint32 // The bits of Mode to restore. The caller's own changes to the other bits are kept.
}

// joinLoan gives the user of p the needed permissions on fd, and notes the changes in the record at path.
func joinLoan(fd int, path string, p process, needed uint32) (loan, error) {
	dir, record, err := openRecord(path)
	if err != nil {
		// If /run is not writable, keep the record in memory. Other runs cannot share it then.
		record, err = memoryFile("stream-record")
	}
	if err != nil {
		return loan{}, err
	}
	l := loan{fd, record, dir}
	if lockByte(record, unix.F_OFD_SETLK, unix.F_WRLCK, useLock) == nil {
		// No other run is using the record, so clear it. Data left by a killed run may describe an earlier file with the same inode.
		_ = record.Truncate(0)
	}
	// Ignore the error: no other run can hold useLock exclusively while this run holds editLock.
	_ = lockByte(record, unix.F_OFD_SETLK, unix.F_RDLCK, useLock)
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
		// Use the record only if it still exists. If the previous lock holder has removed it, try again.
		if err == nil && st.Nlink > 0 {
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

// leave releases this run's use of the file. If no other run still uses the file, leave restores its owner and permissions.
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
	_ = l.dir.Remove(filepath.Base(l.record.Name())) // A failure is harmless: the next run discards a leftover record.
	return err
}

// lend gives the user of p the needed permissions on fd by adding an ACL entry, and notes the change in o. If the file does not
// support ACLs (a terminal, for example), lend makes the user the file's owner instead.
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
		// Record which group bits the new ACL entry has set. In a file with an ACL, the mode's group bits hold the ACL's mask.
		o.ChangedBits |= needed << 3 &^ st.Mode
		if o.ACL == nil {
			o.ACL = list
		}
		return
	}
	err = unix.Fchown(fd, p.UID, -1)
	if err == nil {
		o.Borrower, o.ChangedBits = uint32(p.UID), modeBits // The new owner can change any mode bit, so all must be restored.
	}
}

// restore undoes lend. It does nothing if the file has been deleted in the meantime, which can happen on NFS.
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
	// Restore the owner, unless the caller has given the file to another user in the meantime.
	if o.Borrower != 0 && st.Uid == o.Borrower {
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
