package main

import (
	"fmt"
	"strings"
	"syscall"
	"time"
)

// A watchdog aborts the tests' FUSE mounts when go test has been silent for longer than its own timeout. A test that
// waits for a request that its own process has read cannot exit, not even by SIGKILL, and go test would wait forever.
type watchdog struct {
	silence time.Duration
	timer   *time.Timer
}

func newWatchdog(dir string, silence time.Duration) watchdog {
	return watchdog{silence, time.AfterFunc(silence, func() {
		for m := range musterMounts(dir) {
			if strings.HasPrefix(m, dir+"/") {
				fmt.Printf("gate: no output for %v; aborting the mount %s\n", silence, m)
				_ = syscall.Unmount(m, syscall.MNT_FORCE|syscall.MNT_DETACH)
			}
		}
	})}
}

// Write restarts the timer.
func (w watchdog) Write(p []byte) (int, error) {
	w.timer.Reset(w.silence)
	return len(p), nil
}
