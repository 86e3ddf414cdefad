package hostpath

import (
	"os"
	"syscall"
	"testing"
)

func TestVersionsKeepTheirReleasedText(t *testing.T) {
	path := t.TempDir() + "/app.sif"
	if err := os.WriteFile(path, []byte("foo"), 0o644); err != nil {
		t.Fatal(err)
	}
	st := syscall.Stat_t{Size: 10, Mtim: syscall.Timespec{Sec: 20, Nsec: 3}, Ctim: syscall.Timespec{Sec: 30, Nsec: 4}}
	file, dir := Version{path, st}, Version{path, st}
	file.st.Mode, dir.st.Mode = syscall.S_IFREG, syscall.S_IFDIR
	for key, want := range map[Key][3]string{
		TasksKey:      {" 10 20", " 30 10 20", ""},
		LeaseKey:      {" 10 20 {30 4}", " 30 10 20", ""},
		StepKey:       {"10-20000000003-30000000004", "10-20000000003", ""},
		StepCopiesKey: {"10-20000000003-615c8a71e2436631", "10-20000000003", ""},
	} {
		if got := [3]string{file.OnAllNodes(key), dir.OnAllNodes(key), Version{}.OnAllNodes(key)}; got != want {
			t.Errorf("key %d: a file, a directory and an image in a registry have %q, want %q", key, got, want)
		}
	}
}
