package wrapper

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

func TestOnlyAbandonedScratchesAreRemoved(t *testing.T) {
	parent := t.TempDir()
	create := func(age time.Duration, files ...string) scratch {
		s, err := newScratch(parent, "muster-convert")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(s.remove)
		for _, name := range files {
			write(t, s.path()+"/"+name, "")
		}
		if err := os.Chtimes(s.path(), time.Time{}, time.Now().Add(-age)); err != nil {
			t.Fatal(err)
		}
		return s
	}
	running, killed, killedEmpty, unlocked := create(time.Hour, "layer"), create(0, "layer"), create(time.Hour), create(0)
	killed.dir.Close()
	killedEmpty.dir.Close()
	unlocked.dir.Close()
	create(0)
	for s, want := range map[scratch]bool{running: true, killed: false, killedEmpty: false, unlocked: true} {
		if _, err := os.Stat(s.path()); (err == nil) != want {
			t.Errorf("%v; want it to exist: %v", err, want)
		}
	}
}

func TestScratchNamesItsCreator(t *testing.T) {
	s, err := newScratch(t.TempDir(), "muster-convert")
	if err != nil {
		t.Fatal(err)
	}
	defer s.remove()
	const unusedPID = "4194305-"
	own := fmt.Sprint(pidNamespace(), os.Getpid(), "-")
	for creator, want := range map[string]bool{own: false, pidNamespace() + unusedPID: true, "1." + unusedPID: false, "": false} {
		if path := strings.Replace(s.path(), own, creator, 1); creatorHasExited(path) != want {
			t.Errorf("%s: want %v", path, want)
		}
	}
}

func TestKilledConversionIsFound(t *testing.T) {
	parent := t.TempDir()
	t.Setenv("APPTAINER_TMPDIR", parent)
	t.Setenv("SINGULARITY_TMPDIR", parent)
	s, err := newScratch(parent, conversionPrefix)
	if err != nil {
		t.Fatal(err)
	}
	s.dir.Close()
	if dirs := ConversionDirs(); strings.Count(strings.Join(dirs, " "), s.path()) != 1 {
		t.Errorf("got %q, want %s once", dirs, s.path())
	}
}
