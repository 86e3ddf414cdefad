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
	// stallTimeout is how long a lock is respected without a heartbeat: its job is suspended, or has died on another node.
	stallTimeout = 10 * heartbeat
	// confirmTimeout is how long a heartbeat that looks old is watched, in case it comes from a node with another clock.
	confirmTimeout = 3 * heartbeat
)

// released is the modification time of an attempt that its holder has given up.
var released = time.Unix(1, 0)

// A monitor decides which attempts to hold a Lock are dead. On Lustre and others, each client stamps files with its own clock.
// There only a heartbeat that does not change proves anything. A monitor is not safe for concurrent use.
type monitor struct {
	now      func() time.Time // the time that a file would get if this node touched it
	oneClock bool             // all nodes would get that time
	seen     map[string]observation
}

// An observation is the last heartbeat that a monitor has seen of an attempt.
type observation struct {
	stamp   time.Time
	since   time.Time // on this node's monotonic clock
	changed bool      // it is not the first one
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

// isDead reports whether an attempt has no heartbeat. On the holder's node, its death shows at once if flock works.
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

// mountID is equal for the processes that are sure to see each other's file locks on f.
func mountID(f *os.File) string {
	var st unix.Stat_t
	_ = unix.Fstat(int(f.Fd()), &st)
	boot, _ := hostpath.BootID()
	return fmt.Sprintf("%s.%d", boot, st.Dev)
}
