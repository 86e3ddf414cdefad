package mountd_test

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// The parent stops watching its client once it has sent "ready", whether or not the client has read that.
func TestStartCancelledWhenReady(t *testing.T) {
	content, _ := picture(t, 1<<20, 0)
	req, _ := json.Marshal(order{Dir: content})
	dir := t.TempDir()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	watchdog := time.AfterFunc(30*time.Second, func() {
		t.Error("Start hangs")
		_, _ = mountd.Unmount(t.Context(), dir)
	})
	defer watchdog.Stop()
	_, err := mountd.Start(ctx, mountd.Options{Dir: dir, Request: req, OnEvent: func([]byte) {
		time.Sleep(time.Second) // the mount becomes ready
		cancel()
		time.Sleep(100 * time.Millisecond)
	}})
	if _, notMounted := lazyfs.Mounted(dir); (err == nil) != (notMounted == nil) {
		t.Errorf("Start: %v; the mount: %v", err, notMounted)
	}
	_, _ = mountd.Unmount(t.Context(), dir)
	gone(t, dir, soon)
}
