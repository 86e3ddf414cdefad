package job

import (
	"context"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
)

// An Account is what this host knows of a user.
type Account struct {
	Name string
	GID  uint32
	Home string
}

// noGroup is the group of a user who cannot be looked up. Root's would open the image files that it may read.
const noGroup = 65534

// AccountOf looks a user up in /etc/passwd, then through NSS.
func AccountOf(ctx context.Context, uid uint32) (who Account, ok bool) {
	number := strconv.FormatUint(uint64(uid), 10)
	if who, ok = accountIn(hook.ReadOr("/etc/passwd"), number); ok {
		return who, true
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	// By its path: Slurm's hooks have no PATH.
	cmd := exec.CommandContext(ctx, "/usr/bin/getent", "passwd", number)
	cmd.Env, cmd.WaitDelay = []string{"PATH=/usr/bin:/bin"}, time.Second
	out, _ := cmd.Output() // no output means no entry
	return accountIn(out, number)
}

// accountIn finds a user ID in the lines of passwd(5).
func accountIn(passwd []byte, uid string) (who Account, ok bool) {
	for line := range strings.Lines(string(passwd)) {
		if f := strings.Split(line, ":"); len(f) >= 7 && f[2] == uid {
			if gid, err := strconv.ParseUint(f[3], 10, 32); err == nil {
				return Account{f[0], uint32(gid), f[5]}, true
			}
		}
	}
	return Account{GID: noGroup}, false
}

// groupsOf returns a user's groups through NSS, or none if the lookup fails.
func groupsOf(ctx context.Context, name string) (groups []uint32) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "/usr/bin/id", "-G", "--", name)
	cmd.Env, cmd.WaitDelay = []string{"PATH=/usr/bin:/bin"}, time.Second
	out, _ := cmd.Output()
	for word := range strings.FieldsSeq(string(out)) {
		if gid, err := strconv.ParseUint(word, 10, 32); err == nil {
			groups = append(groups, uint32(gid))
		}
	}
	return groups
}
