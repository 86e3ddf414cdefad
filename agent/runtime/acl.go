package runtime

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// An acl is a file's POSIX access control list. The kernel requires the entries to be sorted by their tags.
type acl []aclEntry

// An aclEntry has the layout of the kernel's struct posix_acl_xattr_entry.
type aclEntry struct {
	Tag, Permissions uint16
	ID               uint32
}

// The tags of ACL entries.
const (
	aclOwner = 1 << iota
	aclUser
	aclOwningGroup
	aclGroup
	aclMask
	aclOthers
)

const (
	aclAttribute  = "system.posix_acl_access"
	aclVersion    = 2
	aclHeaderSize = 4
	aclNoID       = math.MaxUint32
	maxAttribute  = 64 << 10 // Linux allows no larger extended attribute.
)

// readACL returns the ACL of a file. If the file has none, the result is the ACL that is equivalent to mode.
func readACL(fd int, mode uint32) (acl, error) {
	value := make([]byte, maxAttribute)
	n, err := unix.Fgetxattr(fd, aclAttribute, value)
	if errors.Is(err, unix.ENODATA) || err == nil && n <= aclHeaderSize {
		return acl{
			{aclOwner, uint16(mode >> 6 & 7), aclNoID},
			{aclOwningGroup, uint16(mode >> 3 & 7), aclNoID},
			{aclOthers, uint16(mode & 7), aclNoID},
		}, nil
	}
	if err != nil {
		return nil, os.NewSyscallError("getxattr", err)
	}
	a := make(acl, (n-aclHeaderSize)/binary.Size(aclEntry{}))
	_, err = binary.Decode(value[aclHeaderSize:n], binary.LittleEndian, a)
	return a, err
}

// write replaces the ACL and the permission bits of a file. The kernel does not store an ACL that is equivalent to a mode.
func (a acl) write(fd int) error {
	value, err := binary.Append(binary.LittleEndian.AppendUint32(nil, aclVersion), binary.LittleEndian, a)
	if err != nil {
		return err
	}
	return os.NewSyscallError("setxattr", unix.Fsetxattr(fd, aclAttribute, value, 0))
}

// mask returns the maximum permissions that the ACL can give to groups and named users. The second result is true if these permissions
// come from a mask entry, and false if they come from the owning group's entry.
func (a acl) mask() (permissions uint16, explicit bool) {
	for _, e := range a {
		if e.Tag == aclOwningGroup || e.Tag == aclMask {
			permissions, explicit = e.Permissions, e.Tag == aclMask
		}
	}
	return permissions, explicit
}

// granting returns a copy of the ACL that also gives permissions to the user uid. This may widen the ACL's mask. So that nobody
// else gains a permission, the old mask is first applied to the entries of groups and named users.
func (a acl) granting(uid uint32, permissions uint16) (granted acl) {
	mask, _ := a.mask()
	for _, e := range a {
		if e.Tag != aclOwner && e.Tag != aclOthers {
			e.Permissions &= mask
		}
		if e.Tag == aclUser && e.ID == uid {
			permissions |= e.Permissions
		} else if e.Tag != aclMask {
			granted = append(granted, e)
		}
	}
	granted = append(granted, aclEntry{aclUser, permissions, uid}, aclEntry{aclMask, mask | permissions, aclNoID})
	slices.SortFunc(granted, func(x, y aclEntry) int { return cmp.Or(cmp.Compare(x.Tag, y.Tag), cmp.Compare(x.ID, y.ID)) })
	return granted
}
