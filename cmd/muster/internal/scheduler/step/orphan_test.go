package step

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
)

func TestStepEndsAfterItsJobsEpilog(t *testing.T) {
	call, _ := hooktest.New(t)
	s := step{record: jobRecord(t.TempDir())}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ctx, prepared := New(call).untilAbandoned(ctx, &s)
	defer prepared()
	if s.isCancelled(ctx) {
		t.Fatal("the step is cancelled before the epilog")
	}
	if err := os.Remove(string(s.record)); err != nil {
		t.Fatal(err)
	}
	<-ctx.Done()
	if !errors.Is(context.Cause(ctx), errAbandoned) {
		t.Errorf("the step has waited until %v", context.Cause(ctx))
	}
}
