// Package account looks up users, also those of LDAP, whose NSS modules a static program cannot load.
package account

import (
	"context"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"
)

const lookupTimeout = 3 * time.Second

// An Account is what this node knows of a user.
type Account struct {
	Name string
	GID  uint32
	Home string
}

// NoGroup is the group of a user who cannot be looked up. Root's would open the image files that it may read.
const NoGroup = 65534

// Of looks a user up in /etc/passwd, then through NSS.
func Of(ctx context.Context, uid uint32) (who Account, ok bool) {
	number := strconv.FormatUint(uint64(uid), 10)
	passwd, _ := os.ReadFile("/etc/passwd") // NSS may still know the user
	if who, ok = findIn(passwd, number); ok {
		return who, true
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	// By its path: Slurm's hooks have no PATH.
	cmd := exec.CommandContext(ctx, "/usr/bin/getent", "passwd", number)
	cmd.Env, cmd.WaitDelay = []string{"PATH=/usr/bin:/bin"}, time.Second
	out, _ := cmd.Output() // no output means no entry
	return findIn(out, number)
}

// findIn finds a user ID in the lines of passwd(5).
func findIn(passwd []byte, uid string) (who Account, ok bool) {
	for line := range strings.Lines(string(passwd)) {
		if f := strings.Split(line, ":"); len(f) >= 7 && f[2] == uid {
			if gid, err := strconv.ParseUint(f[3], 10, 32); err == nil {
				return Account{f[0], uint32(gid), f[5]}, true
			}
		}
	}
	return Account{GID: NoGroup}, false
}

// RestoreHome sets HOME from the user's account if the environment was cleared, as by Nextflow or "srun --export=NONE".
func RestoreHome() {
	if os.Getenv("HOME") != "" {
		return
	}
	if info, err := os.Stat(Home()); err == nil && info.IsDir() {
		_ = os.Setenv("HOME", Home()) // a path has no NUL
	}
}

// Home returns $HOME, or else the home directory of the user's account. It may return "".
func Home() string {
	// Nodes do not share root's home directory.
	if home := os.Getenv("HOME"); home != "" || os.Geteuid() == 0 {
		return home
	}
	return ownHome()
}

var ownHome = sync.OnceValue(func() string {
	who, _ := Of(context.Background(), uint32(os.Geteuid()))
	return who.Home
})
