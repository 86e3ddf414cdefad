package swarm

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/muster-hpc/muster/agent/internal/await"
)

func TestSuspendingEndsOptionalWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w optionalWork
		ended := make(chan error, 1)
		go func() {
			_ = w.run(t.Context(), func(ctx context.Context) error {
				ended <- await.Chan(ctx, make(chan struct{}))
				return nil
			})
		}()
		synctest.Wait()
		resume := w.suspend()
		if len(ended) == 0 || !errors.Is(<-ended, context.Canceled) {
			t.Error("the task is still running")
		}
		resume()
		if err := w.run(t.Context(), context.Context.Err); err != nil {
			t.Errorf("the next task: %v", err)
		}
	})
}
