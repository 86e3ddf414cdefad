package main

import (
	"fmt"
	"os/exec"
	"time"
)

// runWithWatchdog runs a test binary. If its own timeout has not ended it after limit, this kills it and aborts the FUSE mounts
// below dir: a test that waits for a request that its own process has read cannot exit, not even by SIGKILL.
func runWithWatchdog(cmd *exec.Cmd, dir string, limit time.Duration) error {
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	select {
	case err := <-exited:
		return err
	case <-time.After(limit):
	}
	_ = cmd.Process.Kill()
	abortMounts(dir)
	select {
	case err := <-exited:
		return fmt.Errorf("killed after %v: %w", limit, err)
	case <-time.After(min(limit, 30*time.Second)): // the mount that it waits for may be outside dir
		return fmt.Errorf("killed after %v, but it has not exited", limit)
	}
}
