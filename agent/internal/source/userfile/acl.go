package userfile

import (
	"encoding/binary"
	"os"

	"golang.org/x/sys/unix"
)

// The extended attributes that hold access control lists.
const (
	posixACL = "system.posix_acl_access"
	nfs4ACL  = "system.nfs4_acl"
)

// deniedByACL returns the group and other bits of a mode that would give somebody more than the file's access control list
// does. get reads an extended attribute. A list that cannot be read or parsed denies everything.
func deniedByACL(get func(name string, dest []byte) (int, error)) uint32 {
	for _, kind := range []struct {
		name  string
		parse func([]byte) uint32
	}{{posixACL, deniedByPOSIX}, {nfs4ACL, deniedByNFS4}} {
		n, err := get(kind.name, nil)
		if err == unix.ENODATA || err == unix.EOPNOTSUPP || err == nil && n == 0 {
			continue
		}
		acl := make([]byte, max(n, 0))
		if err == nil {
			n, err = get(kind.name, acl)
		}
		if err != nil {
			return 0o077
		}
		return kind.parse(acl[:n])
	}
	return 0
}

func deniedAtFile(f *os.File) (denied uint32) {
	_ = control(f, func(fd int) {
		denied = deniedByACL(func(name string, dest []byte) (int, error) { return unix.Fgetxattr(fd, name, dest) })
	})
	return denied
}

// deniedByPOSIX parses the format of linux/posix_acl_xattr.h: a version, then entries of a 16-bit tag, 16-bit permissions
// and an ID. The mode's group bits are the list's mask.
func deniedByPOSIX(acl []byte) uint32 {
	const namedUser, owningGroup, namedGroup, maskEntry = 2, 4, 8, 16
	if len(acl)%8 != 4 {
		return 0o077
	}
	group, other, mask, named := uint32(7), uint32(7), uint32(7), false
	for acl = acl[4:]; len(acl) > 0; acl = acl[8:] {
		permissions := uint32(binary.LittleEndian.Uint16(acl[2:]))
		switch binary.LittleEndian.Uint16(acl) {
		case namedUser: // who may or may not be in the owning group
			group, other, named = group&permissions, other&permissions, true
		case owningGroup:
			group &= permissions
		case namedGroup:
			other, named = other&permissions, true
		case maskEntry:
			mask &= permissions
		}
	}
	if named {
		other &= mask
	}
	return 0o077 &^ (group<<3 | other)
}

// deniedByNFS4 parses the XDR of RFC 7530, section 6.2.1: a count, then entries of a type, flags, a mask and a name.
func deniedByNFS4(acl []byte) uint32 {
	const allow, deny, inheritOnly, readData, execute = 0, 1, 8, 1, 0x20
	if len(acl) < 4 {
		return 0o077
	}
	var group, other, groupDenied, otherDenied uint32 // the first entry that mentions a permission decides
	for acl = acl[4:]; len(acl) > 0; {
		if len(acl) < 16 {
			return 0o077
		}
		word := func(i int) uint32 { return binary.BigEndian.Uint32(acl[4*i:]) }
		typ, flags, mask, length := word(0), word(1), word(2), uint64(word(3))
		padded := (length + 3) &^ 3
		if padded > uint64(len(acl)-16) {
			return 0o077
		}
		who, permissions := string(acl[16:16+length]), uint32(0)
		acl = acl[16+padded:]
		if mask&readData != 0 {
			permissions |= 4
		}
		if mask&execute != 0 {
			permissions |= 1
		}
		switch {
		case flags&inheritOnly != 0 || who == "OWNER@":
		case typ == allow && who == "EVERYONE@":
			group, other = group|permissions&^groupDenied, other|permissions&^otherDenied
		case typ == allow && who == "GROUP@":
			group |= permissions &^ groupDenied
		case typ == deny && who == "GROUP@":
			groupDenied |= permissions
		case typ == deny:
			groupDenied, otherDenied = groupDenied|permissions, otherDenied|permissions
		}
	}
	return 0o055 &^ (group<<3 | other) // mounts are read-only
}
