package jobswarm

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
)

func TestCanceledTaskLeavesAnothersAnswer(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	asked := 0
	ask := func() string { asked++; return "not signed" }

	Once(t.Context(), "slurm-7", "image", time.Minute, ask)
	Once(canceled, "slurm-7", "image", time.Minute, ask)
	if answer := Once(t.Context(), "slurm-7", "image", time.Minute, ask); answer != "not signed" || asked != 1 {
		t.Errorf("the third task got %q after %d questions", answer, asked)
	}
}

func TestOldAnswerIsRenewedOnce(t *testing.T) {
	for _, row := range []struct {
		first   string
		minutes time.Duration
		want    string
		asked   int
	}{{"", 59, "", 0}, {"", 61, "banned", 1}, {"no answer", 2, "banned", 1}} {
		t.Setenv("XDG_STATE_HOME", t.TempDir())
		Once(t.Context(), "slurm-7", "image", time.Minute, func() string { return row.first })
		claim, _ := jobFile("slurm-7", "image", ".asked")
		old := unix.NsecToTimeval(time.Now().Add(-row.minutes * time.Minute).UnixNano())
		if err := unix.Lutimes(claim+"-answer", []unix.Timeval{old, old}); err != nil {
			t.Fatal(err)
		}
		asked := 0
		for range 2 {
			if answer := Once(t.Context(), "slurm-7", "image", time.Minute, func() string { asked++; return "banned" }); answer != row.want || asked != row.asked {
				t.Errorf("%+v: got %q after %d questions", row, answer, asked)
			}
		}
	}
}

func TestCanceledQuestionIsAskedAgain(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	canceled, cancel := context.WithCancel(t.Context())
	Once(canceled, "slurm-7", "image", time.Minute, func() string { cancel(); return "killed" })
	if answer := Once(t.Context(), "slurm-7", "image", time.Minute, func() string { return "not signed" }); answer != "not signed" {
		t.Errorf("the second task got %q", answer)
	}
}

func TestOneWaitingTaskTakesOverACanceledQuestion(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		var asked atomic.Int64
		var tasks sync.WaitGroup
		first, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		tasks.Go(func() {
			Once(first, "slurm-7", "image", time.Minute, func() string { <-first.Done(); return "killed" })
		})
		synctest.Wait()
		for range 8 {
			tasks.Go(func() {
				answer := Once(t.Context(), "slurm-7", "image", time.Minute, func() string {
					asked.Add(1)
					time.Sleep(5 * time.Second)
					return "not signed"
				})
				if answer != "not signed" {
					t.Errorf("a task got %q", answer)
				}
			})
		}
		tasks.Wait()
		if asked.Load() != 1 {
			t.Errorf("%d tasks have asked", asked.Load())
		}
	})
}
