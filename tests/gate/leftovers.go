package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// leftovers waits for what is on its way out, then names the new mounts, the processes and the files that stayed. A mount that
// somebody had a copy of when it was taken away has its processes for ten seconds more.
func leftovers(dir string, before map[string]bool) []string {
	patience := time.Minute
	if nested() { // its test leaves things that stay
		patience = 5 * time.Second
	}
	var left []string
	for end := time.Now().Add(patience); time.Now().Before(end); {
		left = left[:0]
		for m := range musterMounts(dir) {
			if !before[m] {
				left = append(left, "mount "+m)
			}
		}
		left = append(left, processes(dir)...)
		left = append(left, files(dir)...)
		if len(left) == 0 {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	abortMounts(dir) // so that dir can be removed
	return left
}

// abortMounts removes the mounts below dir, and makes the pending calls into them fail.
func abortMounts(dir string) {
	for m := range musterMounts(dir) {
		if strings.HasPrefix(m, dir+"/") {
			_ = syscall.Unmount(m, syscall.MNT_FORCE|syscall.MNT_DETACH)
		}
	}
}

// leftElsewhere names the files that elsewhere finds now, and did not find before.
func leftElsewhere(before map[string]bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(elsewhere())), func(file string) bool { return before[file] })
}

// within is set in the environment of the tests: a gate that one of them runs looks beneath its own directory only,
// because the tests beside it create files all the time.
const within = "MUSTER_GATE"

func nested() bool { return os.Getenv(within) != "" }

// musterMounts is the set of mount points beneath dir, of whatever kind, and of muster's everywhere.
func musterMounts(dir string) map[string]bool {
	mounts := map[string]bool{}
	b, err := os.ReadFile("/proc/thread-self/mountinfo")
	if err != nil {
		return mounts
	}
	for line := range strings.Lines(string(b)) {
		f := strings.Fields(line)
		if len(f) < 5 {
			continue
		}
		at, err := strconv.Unquote(`"` + strings.ReplaceAll(f[4], `"`, `\"`) + `"`)
		if err != nil {
			at = f[4]
		}
		ours := strings.Contains(line, " - fuse.muster ") || strings.Contains(line, " muster-r")
		if strings.HasPrefix(at, dir+"/") || ours && !nested() && os.Geteuid() == 0 { // only root has its own namespace
			mounts[at] = true
		}
	}
	return mounts
}

// elsewhere is what tests that cannot use TMPDIR (it may be on tmpfs, or hidden from a container) leave:
// everything called muster… in the usual places.
func elsewhere() map[string]bool {
	found := map[string]bool{}
	if nested() {
		return found
	}
	for _, pattern := range []string{"/tmp/muster*", "/var/tmp/muster*", "/dev/shm/muster*", "/run/muster*"} {
		names, _ := filepath.Glob(pattern)
		for _, n := range names {
			// An ordinary user's tests can only have left files of that user. Other runs of the gate check their own directories.
			var st syscall.Stat_t
			mine := syscall.Lstat(n, &st) == nil && (os.Geteuid() == 0 || int(st.Uid) == os.Geteuid())
			if mine && !strings.HasPrefix(filepath.Base(n), tempPrefix) {
				found[n] = true
			}
		}
	}
	return found
}

// processes names every process, other than this one, that has dir in its environment.
func processes(dir string) (left []string) {
	all, _ := filepath.Glob("/proc/[0-9]*/environ")
	for _, p := range all {
		pid := filepath.Base(filepath.Dir(p))
		if pid == strconv.Itoa(os.Getpid()) {
			continue
		}
		b, err := os.ReadFile(p)
		if err != nil || !bytes.Contains(b, []byte(dir)) {
			continue
		}
		cmd, _ := os.ReadFile("/proc/" + pid + "/cmdline")
		left = append(left, fmt.Sprintf("process %s: %s", pid, strings.TrimSpace(string(bytes.ReplaceAll(cmd, []byte{0}, []byte{' '})))))
	}
	return left
}

// files names what lies directly in dir.
func files(dir string) (left []string) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return []string{err.Error()}
	}
	for _, e := range entries {
		kind := "file "
		if e.Type()&fs.ModeDir != 0 {
			kind = "directory "
		}
		left = append(left, kind+filepath.Join(dir, e.Name()))
	}
	return left
}
