package hooks

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"
)

func TestStepEndsWithItsPlugin(t *testing.T) {
	plugin, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ctx, abandon := context.WithCancelCause(ctx)
	go plugin.Close()
	(&Runner{Out: out}).watchPlugin(ctx, abandon)
	if err := context.Cause(ctx); !errors.Is(err, errAbandoned) {
		t.Error(err)
	}
}
