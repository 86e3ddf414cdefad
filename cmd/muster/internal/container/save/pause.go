package save

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// pauseTimeout bounds the wait for processes to stop. One that is waiting for a file server or in vfork may not.
const pauseTimeout = 10 * time.Second

// pauseContainer stops the processes that have the root mount of a container's holder, except that and the waiting task, until
// resume is called. Those that the tasks have left in the background could otherwise change files while they are being saved.
func pauseContainer(holder, task int) (resume func()) {
	root := rootMount(holder)
	if root == 0 || root == rootMount(os.Getpid()) { // the holder is gone, or the kernel too old for a writable root
		return func() {}
	}
	paused := map[int]*os.Process{}
	// A process may fork just before it stops, so the search ends only after two rounds in which none was running.
	for began, quiet := time.Now(), 0; quiet < 2 && time.Since(began) < pauseTimeout; {
		running := slices.DeleteFunc(runningIn(root), func(pid int) bool { return pid == holder || pid == task })
		if len(running) == 0 {
			quiet++
			continue
		}
		quiet = 0
		for _, pid := range running {
			if paused[pid] == nil {
				paused[pid], _ = os.FindProcess(pid) // it never fails on Linux
			}
			_ = paused[pid].Signal(unix.SIGSTOP) // it may have exited
		}
		time.Sleep(10 * time.Millisecond)
	}
	return func() {
		for _, p := range paused {
			_ = p.Signal(unix.SIGCONT) // it may have been killed
			_ = p.Release()
		}
	}
}

// rootMount returns the ID of the mount that is a process's root directory, or 0 if that is unknown. It does not wait for
// the mount's file server.
func rootMount(pid int) uint64 {
	var st unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, fmt.Sprintf("/proc/%d/root", pid), unix.AT_STATX_DONT_SYNC, unix.STATX_MNT_ID, &st)
	if err != nil || st.Mask&unix.STATX_MNT_ID == 0 {
		return 0
	}
	return st.Mnt_id
}

// runningIn lists the processes with a root mount that are not stopped.
func runningIn(root uint64) (pids []int) {
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err == nil && rootMount(pid) == root && !strings.Contains(contentOf("/proc/"+e.Name()+"/status"), "\nState:\tT") {
			pids = append(pids, pid)
		}
	}
	return pids
}
