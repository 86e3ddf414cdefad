package job

import (
	"context"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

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
