package hostpath

import (
	"syscall"
	"testing"
)

func TestVersionsKeepTheirReleasedText(t *testing.T) {
	for mode, want := range map[uint32]string{syscall.S_IFREG: " 10 20| {30 4}", syscall.S_IFDIR: " 30 10 20|"} {
		v := Version{syscall.Stat_t{Mode: mode, Size: 10, Mtim: syscall.Timespec{Sec: 20, Nsec: 3}, Ctim: syscall.Timespec{Sec: 30, Nsec: 4}}}
		if got := v.OnAllNodes() + "|" + v.Changed(); got != want {
			t.Errorf("mode %o: got %q, want %q", mode, got, want)
		}
	}
	if got := (Version{}).OnAllNodes() + (Version{}).Changed(); got != "" {
		t.Errorf("an image in a registry has the version %q", got)
	}
}
