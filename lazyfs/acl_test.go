package lazyfs_test

import (
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/lazyfs"
)

func TestACLsAreEnforced(t *testing.T) {
	const named, noID = 61005, ^uint32(0)
	withACL := func(name string, mode int64, forNamed, forRest uint32) member {
		acl, _ := binary.Append(nil, binary.LittleEndian, []uint32{
			2, 0x01 | 6<<16, noID, 0x02 | forNamed<<16, named, 0x04 | forRest<<16, noID, 0x10 | 4<<16, noID, 0x20 | forRest<<16, noID,
		})
		m := file(name, []byte("text"))
		m.Mode, m.PAXRecords = mode, map[string]string{"SCHILY.xattr.system.posix_acl_access": string(acl)}
		return m
	}
	img := build(t, 1<<20, true, []member{file("plain", []byte("text")), withACL("granted", 0o640, 4, 0), withACL("withheld", 0o644, 0, 4)})
	eachMode(t, func(t *testing.T, compat lazyfs.Compat) {
		m := mount(t, img, compat, nil)
		dir, err := os.Open(m.dir) // the directories above it are root's
		if err != nil {
			t.Fatal(err)
		}
		defer dir.Close()
		for _, tc := range []struct {
			uid      uint32
			name     string
			readable bool
		}{
			{named, "plain", true},
			{named, "granted", true},
			{named, "withheld", false},
			{named + 1, "granted", false},
			{named + 1, "withheld", true},
		} {
			cat := exec.Command("cat", filepath.Join("/proc/self/fd/3", tc.name))
			cat.ExtraFiles = []*os.File{dir}
			cat.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: tc.uid, Gid: tc.uid}}
			if out, _ := cat.CombinedOutput(); (string(out) == "text") != tc.readable {
				t.Errorf("user %d reads %s: %q", tc.uid, tc.name, out)
			}
		}
	})
}
