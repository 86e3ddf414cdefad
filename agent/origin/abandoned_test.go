package origin

import (
	"context"
	"errors"
	"io"
	"testing"
)

func TestOnlyTheCallersChoiceIsACancellation(t *testing.T) {
	for cause, want := range map[error]bool{errors.New("the job has ended"): true, ErrUnreachable: false, context.DeadlineExceeded: false} {
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(cause)
		if err := markAbandoned(ctx, cause); errors.Is(err, context.Canceled) != want || !errors.Is(err, cause) {
			t.Errorf("%v is recorded as %v", cause, err)
		}
		if errors.Is(markAbandoned(ctx, io.ErrUnexpectedEOF), context.Canceled) {
			t.Error("a broken download counts as cancelled")
		}
	}
}
