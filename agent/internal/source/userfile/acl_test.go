package userfile

import (
	"encoding/binary"
	"slices"
	"testing"
)

func nfs4Entry(typ, mask uint32, who string) (b []byte) {
	for _, word := range []uint32{typ, 0, mask, uint32(len(who))} {
		b = binary.BigEndian.AppendUint32(b, word)
	}
	return append(append(b, who...), make([]byte, -len(who)&3)...)
}

func TestNFS4ACL(t *testing.T) {
	const allow, deny, read, all = 0, 1, 1, 0x21
	for name, tt := range map[string]struct {
		entries [][]byte
		denied  uint32
	}{
		"public":            {[][]byte{nfs4Entry(allow, all, "EVERYONE@")}, 0},
		"group":             {[][]byte{nfs4Entry(allow, all, "GROUP@")}, 0o005},
		"one colleague":     {[][]byte{nfs4Entry(allow, all, "OWNER@"), nfs4Entry(allow, all, "1001")}, 0o055},
		"all but one":       {[][]byte{nfs4Entry(deny, read, "1001"), nfs4Entry(allow, all, "EVERYONE@")}, 0o044},
		"denied too late":   {[][]byte{nfs4Entry(allow, all, "EVERYONE@"), nfs4Entry(deny, read, "1001")}, 0},
		"a truncated entry": {[][]byte{nfs4Entry(allow, all, "EVERYONE@")[:20]}, 0o077},
	} {
		acl := append([]byte{0, 0, 0, byte(len(tt.entries))}, slices.Concat(tt.entries...)...)
		if got := deniedByNFS4(acl); got != tt.denied {
			t.Errorf("%s: denies %#o, want %#o", name, got, tt.denied)
		}
	}
}

func FuzzACL(f *testing.F) {
	f.Add(append([]byte{0, 0, 0, 1}, nfs4Entry(0, 1, "GROUP@")...))
	f.Add([]byte{2, 0, 0, 0, 2, 0, 4, 0, 1, 0, 0, 0})
	f.Fuzz(func(t *testing.T, acl []byte) {
		if denied := deniedByPOSIX(acl) | deniedByNFS4(acl); denied&^0o077 != 0 {
			t.Errorf("denies %#o, which is more than the bits of the group and others", denied)
		}
	})
}
