package image

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
)

// The builder takes in nothing for a minute. Others wait for it if it computes, but not if its download has stalled.
func TestOthersWaitForABuilderThatComputes(t *testing.T) {
	s, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for _, stalled := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			beat := &heartbeat{task: s.BeginTask(t.Context(), "layer", nil)}
			stop := beat.start()
			download, sender := io.Pipe()
			src := beat.watch(layerindex.Source{Open: func(context.Context) (io.ReadCloser, error) { return download, nil }})
			if stream, _ := src.Open(t.Context()); stalled {
				go io.Copy(io.Discard, stream)
			}
			ended := make(chan struct{})
			time.AfterFunc(time.Minute, func() {
				sender.Close()
				stop()
				beat.task.End()
				close(ended)
			})
			began := time.Now()
			s.BeginTask(t.Context(), "layer", func(int64) {}).End()
			if waited := time.Since(began); (waited < time.Minute) != stalled {
				t.Errorf("stalled %v: waited %v", stalled, waited)
			}
			<-ended
		})
	}
}
