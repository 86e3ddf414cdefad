package cpuload

import (
	"testing"
	"time"
)

// A job has all it may use of a large node, which is otherwise idle.
func TestAProcessCanBeBusyOnAnIdleNode(t *testing.T) {
	before := Sample{at: time.Now(), busy: 100, iowait: 10, all: 1000, own: time.Second, cores: 2}
	after := Sample{at: before.at.Add(10 * time.Second), busy: 120, iowait: 50, all: 1640, own: 21 * time.Second, cores: 8}
	if got, want := after.Since(before), (Load{Busy: 20.0 / 640, IOWait: 40.0 / 640, Own: 1}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if got := before.Since(before); got != (Load{}) {
		t.Errorf("in no time: %+v", got)
	}
}

func TestNowReadsTheNodeAndTheProcess(t *testing.T) {
	if s := Now(); s.busy <= 0 || s.all < s.busy+s.iowait || s.own <= 0 {
		t.Errorf("%+v", s)
	}
}
