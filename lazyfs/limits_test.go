package lazyfs

import (
	"testing"
	"testing/fstest"
)

func TestInflatersFollowCgroupLimits(t *testing.T) {
	const v1, v2 = "5:memory:/user/session\n3:cpu,cpuacct:/user/session\n0::/other\n", "0::/user/session\n"
	for name, c := range map[string]struct {
		groups     string
		files      map[string]string
		cpus, want int
	}{
		"no limit":          {v2, map[string]string{"user/cpu.max": "max 100000", "user/memory.max": "max"}, 8, 8},
		"many CPUs":         {"", nil, 256, 32},
		"parent's quota":    {v2, map[string]string{"user/cpu.max": "250000 100000"}, 256, 3},
		"memory":            {v2, map[string]string{"user/session/memory.high": "1073741824"}, 256, 4},
		"very little":       {v2, map[string]string{"user/memory.max": "4096"}, 256, 1},
		"version 1, memory": {v1, map[string]string{"memory/user/memory.limit_in_bytes": "2147483648"}, 256, 8},
		"version 1, quota": {v1, map[string]string{
			"cpu,cpuacct/user/cpu.cfs_quota_us": "200000", "cpu,cpuacct/user/cpu.cfs_period_us": "100000",
			"cpu,cpuacct/cpu.cfs_quota_us": "-1", "cpu,cpuacct/cpu.cfs_period_us": "100000",
		}, 256, 2},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(c.groups)}}
		for file, text := range c.files {
			root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text + "\n")}
		}
		if got := inflatersFor(root, c.cpus); got != c.want {
			t.Errorf("%s: %d decompressors, want %d", name, got, c.want)
		}
	}
}

func FuzzInflatersFor(f *testing.F) {
	f.Add("0::/a\n", "50000 100000")
	f.Fuzz(func(t *testing.T, groups, limit string) {
		file := &fstest.MapFile{Data: []byte(limit)}
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(groups)}, "sys/fs/cgroup/cpu.max": file, "sys/fs/cgroup/memory.max": file}
		if n := inflatersFor(root, 8); n < 1 || n > 8 {
			t.Errorf("%d decompressors", n)
		}
	})
}
