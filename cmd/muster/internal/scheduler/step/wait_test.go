package step

import (
	"context"
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

func TestStepEndsWithItsPlugin(t *testing.T) {
	reader, out, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ctx, abandon := context.WithCancelCause(ctx)
	go reader.Close()
	plugin{out}.watch(ctx, abandon)
	if err := context.Cause(ctx); !errors.Is(err, errAbandoned) {
		t.Error(err)
	}
}

func TestProgressLines(t *testing.T) {
	var got []string
	p := progressLines{tell: func(text string) { got = append(got, text) }}
	for _, h := range []control.HostState{
		{Phase: "resolve"},
		{Phase: "fetch", Total: 317e6, Present: 12e6},
		{Phase: "fetch", Total: 317e6, Present: 316.9e6},
		{Phase: "fetch", Total: 317e6, Present: 317e6},
		{Phase: control.PhaseDone},
	} {
		for range 3 {
			p.since = time.Time{}
			p.update(h)
		}
	}
	want := []string{"waiting for the registry", "fetching, 12 of 317 MB", "fetching, 316 of 317 MB", "fetched; indexing and verifying the layers"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q\nwant %q", got, want)
	}
}
