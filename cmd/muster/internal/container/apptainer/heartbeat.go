package apptainer

import (
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

const (
	heartbeat = time.Second
	// stallTimeout is how long a lock stays valid without a heartbeat. After that, the holder is assumed to be suspended, or to have died
	// on another node.
	stallTimeout = 10 * heartbeat
	// confirmTimeout is how long to watch a heartbeat with an old timestamp before its holder counts as dead. The timestamp alone is not
	// enough, because the nodes' clocks may differ.
	confirmTimeout = 3 * heartbeat
)

// released is the modification time that a holder sets on its attempt's directory to release the lock.
var released = time.Unix(1, 0)

// A monitor decides which attempts to hold a Lock are dead. On file systems such as Lustre, each client sets file times from its own
// clock. An old timestamp proves nothing there, so the monitor checks that the heartbeat has stopped changing. A monitor is not safe for
// concurrent use.
type monitor struct {
	now      func() time.Time // returns the modification time that a file would get if this node touched it now
	oneClock bool             // file times come from the same clock on all nodes
	seen     map[string]observation
}

// An observation records an attempt's latest heartbeat, as seen by a monitor.
type observation struct {
	stamp   time.Time
	since   time.Time // when the stamp was first seen, on this node's monotonic clock
	changed bool      // true if the monitor has seen the stamp change
}

func (c Cache) newMonitor() *monitor {
	m := &monitor{now: time.Now, seen: map[string]observation{}}
	touchErr := unix.Utimes(c.workDir(), nil)
	info, err := freshStat(c.workDir())
	if touchErr != nil || err != nil {
		return m
	}
	start := time.Now()
	m.now = func() time.Time { return info.ModTime().Add(time.Since(start)) }
	var st unix.Statfs_t
	m.oneClock = unix.Statfs(c.workDir(), &st) == nil && (st.Type == unix.NFS_SUPER_MAGIC || hostpath.KindOfStatfs(st).IsLocal())
	return m
}

// isDead reports whether an attempt's heartbeat has stopped. If the holder ran on this node and flock works, isDead detects the holder's
// exit immediately.
func (m *monitor) isDead(attempt string) bool {
	info, err := freshStat(attempt)
	return err != nil || m.hasStopped(attempt, info.ModTime()) || hasExited(attempt)
}

func (m *monitor) hasStopped(attempt string, stamp time.Time) bool {
	last, known := m.seen[attempt]
	if !known || !last.stamp.Equal(stamp) {
		last = observation{stamp: stamp, since: time.Now(), changed: known}
		m.seen[attempt] = last
	}
	silence := time.Since(last.since)
	if stamp.Equal(released) || silence > stallTimeout {
		return true
	}
	looksOld := m.now().Sub(stamp).Abs() > stallTimeout
	return looksOld && (m.oneClock || !last.changed && silence >= confirmTimeout)
}

// hasExited reports whether an attempt's holder was on this node, and no longer has its file lock.
func hasExited(attempt string) bool {
	f, err := os.Open(attempt)
	if err != nil {
		return true
	}
	defer f.Close()
	holder, _ := os.Readlink(filepath.Join(attempt, "holder"))
	return holder == mountID(f) && unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB) == nil
}

// mountID identifies the mount that f is on. Processes that get the same ID are sure to see each other's file locks on f.
func mountID(f *os.File) string {
	var st unix.Stat_t
	_ = unix.Fstat(int(f.Fd()), &st)
	boot, _ := hostpath.BootID()
	return fmt.Sprintf("%s.%d", boot, st.Dev)
}
