package store

import (
	"context"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestTask(t *testing.T) {
	const waiters = 3
	work := func(task Task) {
		for i := range int64(60) {
			task.Advance(i + 1)
			time.Sleep(time.Second)
		}
	}
	workInPlace := func(task Task) {
		for range 60 {
			task.Advance(7)
			time.Sleep(time.Second)
		}
		task.End()
	}
	for name, c := range map[string]struct {
		holder  func(Task)
		timeout time.Duration
		waited  time.Duration // by the last waiter
		heirs   int           // waiters that get the lock
		seen    int64
	}{
		"ends":        {func(task Task) { work(task); task.End() }, time.Hour, time.Minute, 0, 60},
		"repeats":     {workInPlace, time.Hour, time.Minute, 0, 7},
		"is killed":   {func(task Task) { work(task); task.f.Close() }, time.Hour, time.Minute, 1, 60},
		"is stopped":  {work, time.Hour, 59*time.Second + lockWait, 0, 60},
		"never moves": {func(Task) {}, time.Hour, lockWait, 0, 0},
		"is too slow": {work, 9500 * time.Millisecond, 9500 * time.Millisecond, 0, 10},
	} {
		t.Run(name, func(t *testing.T) {
			s := openStore(t, t.TempDir(), Options{})
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
				defer cancel()
				began, holder := time.Now(), s.BeginTask(ctx, "work", nil)
				defer holder.End()
				s.BeginTask(ctx, "other work", nil).End()
				var wg sync.WaitGroup
				held, waited, seen := make([]bool, waiters), make([]time.Duration, waiters), make([]int64, waiters)
				for i := range waiters {
					wg.Go(func() {
						task := s.BeginTask(ctx, "work", func(progress int64) { seen[i] = progress })
						held[i], waited[i] = task.f != nil, time.Since(began)
						task.End()
					})
				}
				c.holder(holder)
				wg.Wait()
				if (slices.Max(waited)-c.waited).Abs() > 100*time.Millisecond || (slices.Min(waited)-c.waited).Abs() > 100*time.Millisecond {
					t.Errorf("waited %v, want %v", waited, c.waited)
				}
				if heirs := len(slices.DeleteFunc(held, func(b bool) bool { return !b })); heirs != c.heirs {
					t.Errorf("%d waiters got the lock, want %d", heirs, c.heirs)
				}
				if slices.Min(seen) != c.seen || slices.Max(seen) != c.seen {
					t.Errorf("saw the progress %v, want %d", seen, c.seen)
				}
			})
			if left, _ := os.ReadDir(s.path(tmpDir)); len(left) > 0 {
				t.Errorf("left behind: %v", left)
			}
		})
	}
}

// Every process that opens the store sweeps tmp/, and the tasks of a job array do so together.
func TestTaskSurvivesSweeps(t *testing.T) {
	s := openStore(t, t.TempDir(), Options{})
	ctx, cancel := context.WithCancel(t.Context())
	var sweeper sync.WaitGroup
	defer sweeper.Wait()
	defer cancel()
	sweeper.Go(func() {
		for ctx.Err() == nil {
			s.sweepTemp()
		}
	})
	for i := range 5000 {
		task := s.BeginTask(ctx, "work", nil)
		task.End()
		if task.f == nil {
			t.Fatalf("try %d did not get a lock that nobody held", i)
		}
	}
}
