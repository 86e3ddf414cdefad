package mountd

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/lazyfs"
)

// These limits detect crash loops.
//
// A server has made no progress if it answered no request since the previous server died. maxDeaths such deaths within
// deathWindow are a crash loop. A server that is repeatedly killed but answers requests in between does not count.
// Neither does a parent, because the mount works without one; restarting it fails only after adoptWait. In all cases,
// maxAllDeaths within deathWindow is too many, because a request that crashes the server is replayed by each new one.
const (
	maxDeaths    = 5
	maxAllDeaths = 100
	deathWindow  = 30 * time.Second
)

// The process roles, which are also keys of crashLog.Deaths.
const (
	roleServer    = "server"
	roleParent    = "parent"
	keyNoProgress = "server in vain" // the deaths that count against maxDeaths
)

// record adds a death of role at now, and returns an error if that reaches a limit. wait is the delay before the
// restart, which is zero except after repeated deaths without progress.
func (b *crashLog) record(role string, noProgress bool, now time.Time) (wait time.Duration, err error) {
	note := func(key string) int {
		all := append(b.Deaths[key], now)
		for now.Sub(all[0]) > deathWindow || all[0].After(now) || len(all) > maxAllDeaths {
			all = all[1:]
		}
		b.Deaths[key] = all
		return len(all)
	}
	n := note(role)
	if noProgress {
		v := note(keyNoProgress)
		if v >= maxDeaths {
			return 0, fmt.Errorf("the mount's %s died %d times within %v without serving a request", role, v, deathWindow)
		}
		// Back off for 0, 100, 200 and 400 ms, so that a shortage of memory or processes can pass.
		if v > 1 {
			wait = 50 * time.Millisecond << (v - 1)
		}
	}
	if n >= maxAllDeaths {
		return 0, fmt.Errorf("the mount's %s died %d times within %v", role, n, deathWindow)
	}
	return wait, nil
}

// recordDeath records a death in the mount's shared crash log. Its results are those of crashLog.record.
func (k *fdSet) recordDeath(role string) (time.Duration, error) {
	b := k.readCrashLog()
	noProgress := false
	if role == roleServer {
		answered, err := lazyfs.AnsweredIn(k.slots)
		if err != nil {
			return 0, err
		}
		noProgress = answered == b.Answered
		b.Answered = answered
	}
	wait, tooMany := b.record(role, noProgress, time.Now())
	if err := k.writeCrashLog(b); err != nil {
		return 0, err
	}
	return wait, tooMany
}
