package scratch

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

func TestOnlyAbandonedScratchesAreRemoved(t *testing.T) {
	parent := t.TempDir()
	create := func(age time.Duration, files ...string) Dir {
		s, err := New(parent, "muster-convert")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(s.Remove)
		for _, name := range files {
			if err := os.WriteFile(s.Name()+"/"+name, nil, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if err := os.Chtimes(s.Name(), time.Time{}, time.Now().Add(-age)); err != nil {
			t.Fatal(err)
		}
		return s
	}
	running, killed, killedEmpty, unlocked := create(time.Hour, "layer"), create(0, "layer"), create(time.Hour), create(0)
	killed.Close()
	killedEmpty.Close()
	unlocked.Close()
	create(0)
	for s, want := range map[Dir]bool{running: true, killed: false, killedEmpty: false, unlocked: true} {
		if _, err := os.Stat(s.Name()); (err == nil) != want {
			t.Errorf("%v; want it to exist: %v", err, want)
		}
	}
}

func TestScratchNamesItsCreator(t *testing.T) {
	s, err := New(t.TempDir(), "muster-convert")
	if err != nil {
		t.Fatal(err)
	}
	defer s.Remove()
	const unusedPID = "4194305-"
	own := fmt.Sprint(pidNamespace(), os.Getpid(), "-")
	for creator, want := range map[string]bool{own: false, pidNamespace() + unusedPID: true, "1." + unusedPID: false, "": false} {
		if path := strings.Replace(s.Name(), own, creator, 1); creatorHasExited(path) != want {
			t.Errorf("%s: want %v", path, want)
		}
	}
}
