package apptainer

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

func newEntry(t *testing.T) Entry {
	t.Setenv("APPTAINER_CACHEDIR", t.TempDir())
	site := Site{Release: 104}
	cache, err := site.OpenCache()
	if err != nil {
		t.Fatal(err)
	}
	return site.Converted(cache, ztoc.DigestOf(nil))
}

func TestWaitsForConversion(t *testing.T) {
	for name, tt := range map[string]struct {
		end    func(*testing.T, *Lock)
		want   error
		cached bool
	}{
		"fails":  {func(_ *testing.T, l *Lock) { l.Finish() }, ErrFinished, false},
		"dies":   {func(_ *testing.T, l *Lock) { _ = l.file.Close() }, nil, false},
		"stalls": {func(_ *testing.T, l *Lock) { l.stop() }, nil, false},
		"succeeds": {func(t *testing.T, l *Lock) {
			write(t, l.Dir+"/sif", "")
			if err := l.Commit(l.Dir + "/sif"); err != nil {
				t.Error(err)
			}
		}, ErrFinished, true},
	} {
		t.Run(name, func(t *testing.T) {
			e := newEntry(t)
			synctest.Test(t, func(t *testing.T) {
				first, err := e.TryLock()
				if err != nil {
					t.Fatal(err)
				}
				defer first.Release()
				if _, err := e.TryLock(); err != ErrLocked {
					t.Fatalf("locked twice: %v", err)
				}
				time.AfterFunc(heartbeat, func() { tt.end(t, first) })
				second, err := e.Lock()
				if err != tt.want || (e.Find() != "") != tt.cached {
					t.Errorf("%v, with entry %q", err, e.Find())
				}
				if err == nil {
					second.Finish()
				}
			})
			if left, _ := os.ReadDir(e.Cache.workDir()); len(left) > 0 {
				t.Errorf("left behind: %v", left)
			}
		})
	}
}

func TestDeletesAbandonedConversions(t *testing.T) {
	e := newEntry(t)
	old, live, then := e.Cache.workDir()+"/a.work1", e.Cache.workDir()+"/b.work1", time.Now().Add(-2*abandonedAfter)
	if err := errors.Join(os.Mkdir(old, 0o700), os.Mkdir(live, 0o700), os.Chtimes(old, then, then)); err != nil {
		t.Fatal(err)
	}
	l, err := e.Lock()
	if err != nil {
		t.Fatal(err)
	}
	l.Finish()
	if left, _ := filepath.Glob(e.Cache.workDir() + "/*"); !slices.Equal(left, []string{live}) {
		t.Errorf("left: %v", left)
	}
}
