package job

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/account"
)

// A login is looked for with its user's rights: root may be nobody in his home, and must find nothing for him in others'.
func TestMayFindAny(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root looks for others")
	}
	home, err := os.MkdirTemp("/var/tmp", "muster-test-")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(home)
	file := filepath.Join(home, "config.json")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Chown(home, 4711, 4711); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct {
		uid, gid uint32
		file     string
		want     bool
	}{
		{4711, 4711, file, true},
		{4711, 4711, file + "x", false},
		{4711, 4711, file + "/x", false},
		{4712, 4711, file + "x", true}, // who may not look does not know
		{0, 0, file, true},
	} {
		if got := mayFindAny(t.Context(), x.uid, x.gid, "/nowhere", x.file); got != x.want {
			t.Errorf("%+v: %v", x, got)
		}
	}
	if _, err := os.Stat(file); err != nil {
		t.Errorf("root has lost rights: %v", err)
	}
}

func TestUnknownUserIsNotInRootsGroup(t *testing.T) {
	if who, ok := account.Of(t.Context(), 4000000123); ok || who.GID != account.NoGroup {
		t.Errorf("%+v, %v", who, ok)
	}
}
