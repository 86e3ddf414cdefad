package procuse

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/await"
)

// Unlinked returns, for each of some directories, the disk space of its removed files that its owner's processes still have open. It
// returns nil if that takes too long.
func Unlinked(ctx context.Context, dirs []string) map[string]int64 {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	sizes, _ := await.Call(ctx, func() (map[string]int64, error) { return measureUnlinked(dirs), nil })
	return sizes
}

func measureUnlinked(dirs []string) map[string]int64 {
	byOwner := map[uint32][]string{}
	for _, dir := range dirs {
		var st unix.Stat_t
		err := unix.Lstat(dir, &st)
		if err == nil {
			byOwner[st.Uid] = append(byOwner[st.Uid], dir)
		}
	}
	sizes, counted := map[string]int64{}, map[uint64]bool{}
	processes, _ := procfs.AllProcs()
	for _, p := range processes {
		var st unix.Stat_t
		err := unix.Stat(fmt.Sprint("/proc/", p.PID), &st)
		owned := byOwner[st.Uid]
		if err != nil || len(owned) == 0 {
			continue
		}
		descriptors, _ := p.FileDescriptors() // the process may have exited
		for _, fd := range descriptors {
			link := fmt.Sprintf("/proc/%d/fd/%d", p.PID, fd)
			target, _ := os.Readlink(link)
			i := slices.IndexFunc(owned, func(dir string) bool { return strings.HasPrefix(target, dir+"/") })
			if i < 0 {
				continue
			}
			var file unix.Statx_t
			err := unix.Statx(unix.AT_FDCWD, link, unix.AT_STATX_DONT_SYNC, unix.STATX_BASIC_STATS, &file)
			if err == nil && file.Nlink == 0 && !counted[file.Ino] {
				counted[file.Ino] = true
				sizes[owned[i]] += int64(file.Blocks) * 512
			}
		}
	}
	return sizes
}
