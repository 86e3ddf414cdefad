package procuse

import (
	"errors"
	"os"
	"testing"
)

func TestUnlinkedFilesCountOnceForTheirDirectory(t *testing.T) {
	const size = 1 << 20
	running, idle := t.TempDir(), t.TempDir()
	for _, path := range []string{running + "/removed", running + "/kept", idle + "/kept"} {
		if err := os.WriteFile(path, make([]byte, size), 0o600); err != nil {
			t.Fatal(err)
		}
		first, firstErr := os.Open(path)
		second, secondErr := os.Open(path)
		if err := errors.Join(firstErr, secondErr, first.Sync()); err != nil {
			t.Fatal(err)
		}
		defer first.Close()
		defer second.Close()
	}
	if err := os.Remove(running + "/removed"); err != nil {
		t.Fatal(err)
	}
	got := measureUnlinked([]string{running, idle})
	if got[running] != size || got[idle] != 0 {
		t.Errorf("got %v, want %d bytes in %s only", got, size, running)
	}
}
