package apptainer

import (
	"os"
	"path/filepath"
	"slices"
	"sync"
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
		"fails":          {func(_ *testing.T, l *Lock) { l.Finish() }, ErrFinished, false},
		"dies":           {func(_ *testing.T, l *Lock) { _ = l.attempt.Close() }, nil, false},
		"is interrupted": {func(_ *testing.T, l *Lock) { l.Release() }, nil, false},
		"is cleaned": {func(_ *testing.T, l *Lock) {
			l.entry.Cache.StopConversions()
			<-l.Context().Done()
		}, ErrFinished, false},
		"stalls": {func(_ *testing.T, l *Lock) { l.stop() }, nil, false},
		"succeeds": {func(t *testing.T, l *Lock) {
			write(t, l.Dir+"/sif", newSIF(t))
			if err := l.Commit(l.Dir + "/sif"); err != nil {
				t.Error(err)
			}
		}, ErrFinished, true},
	} {
		t.Run(name, func(t *testing.T) {
			e := newEntry(t)
			synctest.Test(t, func(t *testing.T) {
				first, err := e.TryLock(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				defer first.Release()
				if _, err := e.TryLock(t.Context()); err != ErrLocked {
					t.Fatalf("locked twice: %v", err)
				}
				var ending sync.WaitGroup
				defer ending.Wait()
				ending.Go(func() {
					time.Sleep(heartbeat / 3)
					tt.end(t, first)
				})
				second, err := e.Lock(t.Context())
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

func TestOneTaskTakesOver(t *testing.T) {
	e := newEntry(t)
	lock := func(e Entry) *Lock {
		l, err := e.TryLock(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(l.Release)
		return l
	}
	live, abandoned, stalled := lock(e.Cache.Downloaded("live")), lock(e.Cache.Downloaded("abandoned")), lock(e)
	for _, l := range []*Lock{abandoned, stalled} {
		l.stop()
		l.beating.Wait()
		if err := os.Chtimes(l.attempt.Name(), time.Time{}, time.Now().Add(-2*stallTimeout)); err != nil {
			t.Fatal(err)
		}
	}
	var tasks sync.WaitGroup
	winners := make(chan *Lock, 16)
	for range cap(winners) {
		tasks.Go(func() {
			if l, err := e.TryLock(t.Context()); err == nil {
				winners <- l
			}
		})
	}
	tasks.Wait()
	if len(winners) != 1 {
		t.Fatalf("%d tasks have taken over", len(winners))
	}
	winner := <-winners
	defer winner.Release()
	stalled.Finish() // its job is resumed
	if left, _ := filepath.Glob(e.Cache.workDir() + "/*/*/work/*"); !slices.Equal(left, []string{winner.Dir, live.Dir}) {
		t.Errorf("left: %v", left)
	}
}
