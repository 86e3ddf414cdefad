package open

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
)

func TestOnlyWaitsAreSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s originSilence
		after := func(pause time.Duration, events ...fetch.Event) {
			time.Sleep(pause)
			for _, e := range events {
				s.observe(e)
			}
		}
		started, arrived, ended := fetch.Event{Kind: fetch.Started}, fetch.Event{Kind: fetch.Arrived}, fetch.Event{Kind: fetch.Ended}
		cancelled, failed := fetch.Event{Kind: fetch.Ended, Err: context.Canceled}, fetch.Event{Kind: fetch.Ended, Err: io.ErrUnexpectedEOF}
		after(0, started, arrived, ended)
		after(time.Hour, started, started, cancelled, arrived, ended, started, failed)
		after(time.Hour, started, failed, started, cancelled)
		after(3*time.Second, started, arrived, ended, started, failed)
		after(25*time.Second, started, arrived, ended)
		after(time.Hour, started, failed)
		after(5*time.Second, started, arrived, ended)
		if s.Elapsed() != 5*time.Second {
			t.Errorf("one request was repeated after 5 s, but the silence is %v", s.Elapsed())
		}
	})
}
