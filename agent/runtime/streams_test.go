package runtime

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestLoansRestoreAnExistingACL(t *testing.T) {
	dir := t.TempDir()
	f, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	fd, record := int(f.Fd()), filepath.Join(dir, "record")
	owner, others := aclEntry{aclOwner, 6, aclNoID}, aclEntry{aclOthers, 0, aclNoID}
	before := acl{owner, {aclUser, 6, 77}, {aclOwningGroup, 6, aclNoID}, {aclMask, 4, aclNoID}, others}
	err = before.write(fd)
	if err != nil {
		t.Skipf("needs a file system with ACLs: %v", err)
	}
	expect := func(want acl) {
		t.Helper()
		got, err := readACL(fd, 0)
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("the ACL is %v, want %v: %v", got, want, err)
		}
	}
	// A killed run has left this record of another file.
	err = os.WriteFile(record, []byte(`{"Borrower":4321,"ChangedBits":4095,"Mode":511}`), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	var loans []loan
	for _, uid := range []int{4322, 4321} {
		l, err := joinLoan(fd, record, process{UID: uid, GID: uid}, mayRead|mayWrite)
		if err != nil {
			t.Fatal(err)
		}
		loans = append(loans, l)
	}
	for _, l := range loans {
		expect(acl{owner, {aclUser, 4, 77}, {aclUser, 6, 4321}, {aclUser, 6, 4322}, {aclOwningGroup, 4, aclNoID}, {aclMask, 6, aclNoID}, others})
		err = l.leave()
		if err != nil {
			t.Fatal(err)
		}
	}
	expect(before)
	if _, err := os.Stat(record); !os.IsNotExist(err) {
		t.Errorf("the record is left: %v", err)
	}
}
