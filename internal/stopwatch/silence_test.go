package stopwatch

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Silence
		slow := time.Now()
		for range 10 { // another request gets data every second
			time.Sleep(time.Second)
			s.End(time.Now().Add(-time.Second))
		}
		s.End(slow)
		time.Sleep(time.Minute) // nobody asks
		both := time.Now()
		time.Sleep(5 * time.Second)
		s.End(both)
		s.End(both)
		if s.Elapsed() != 5*time.Second {
			t.Errorf("two requests have waited for the same 5 s, but the silence is %v", s.Elapsed())
		}
	})
}
