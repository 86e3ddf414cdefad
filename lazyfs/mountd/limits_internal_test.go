package mountd

import (
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"testing"
	"time"
)

var garbage []byte

func TestHeapBeyondItsLimit(t *testing.T) {
	const isolated = "MUSTER_TEST_HEAP"
	if os.Getenv(isolated) == "" { // the limit is process-wide
		cmd := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), isolated+"=1")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		return
	}
	const piece = 4 << 10
	limit := func() int64 { return debug.SetMemoryLimit(-1) }
	collectUntil := func(ok func() bool) {
		t.Helper()
		for end := time.Now().Add(time.Minute); !ok(); runtime.GC() {
			if time.Now().After(end) {
				t.Fatalf("the limit is %d bytes with %d in use", limit(), memoryInUse())
			}
		}
	}
	setRuntimeLimits()
	floor := limit()
	live := make([][]byte, floor/piece)
	for i := range live {
		live[i] = make([]byte, piece)
	}
	collectUntil(func() bool { return limit() >= floor*5/4 })

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range 4 * len(live) {
		garbage = make([]byte, piece)
	}
	runtime.ReadMemStats(&after)
	if n := after.NumGC - before.NumGC; n == 0 || n > 80 {
		t.Errorf("%d collections for four times the live heap in garbage", n)
	}
	runtime.KeepAlive(live)
	collectUntil(func() bool { return limit() == floor })
}
