package cores

import (
	"math"
	"testing"
	"testing/fstest"
)

func TestTaskLimitOfCgroups(t *testing.T) {
	root := fstest.MapFS{
		"sys/fs/cgroup/user/pids.max":              {Data: []byte("300\n")},
		"sys/fs/cgroup/user/session/pids.max":      {Data: []byte("max\n")},
		"sys/fs/cgroup/pids/user/session/pids.max": {Data: []byte("200\n")},
	}
	for groups, want := range map[string]float64{"0::/user/session\n": 300, "7:pids:/user/session\n0::/\n": 200, "0::/other\n": math.Inf(1)} {
		root["proc/self/cgroup"] = &fstest.MapFile{Data: []byte(groups)}
		if got := CgroupLimits(root).Tasks; got != want {
			t.Errorf("%q: %v tasks, want %v", groups, got, want)
		}
	}
}

func TestCoresFollowTheThreadLimit(t *testing.T) {
	for threads, want := range map[float64]int{0: 1, 300: 10, 4096: 128, math.MaxUint64: 128, math.Inf(1): 128} {
		if got := withinThreads(128, threads); got != want {
			t.Errorf("%v threads allow %d cores, want %d", threads, got, want)
		}
	}
}

func TestWorkersFollowTheMemoryLimit(t *testing.T) {
	for limit, want := range map[string]int{"1048576": 1, "536870912": 8, "max": 64} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte("0::/slice/unit\n")}, "sys/fs/cgroup/slice/memory.max": {Data: []byte(limit)}}
		if got := CgroupLimits(root).Workers(64, 64<<20); got != want {
			t.Errorf("a limit of %s allows %d workers, want %d", limit, got, want)
		}
	}
}
