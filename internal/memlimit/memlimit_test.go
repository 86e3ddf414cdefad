package memlimit

import (
	"strings"
	"testing"
	"testing/fstest"
)

func TestTightestLimit(t *testing.T) {
	root := fstest.MapFS{}
	for _, step := range []struct {
		files map[string]string
		bytes int64
		limit string
	}{
		{map[string]string{"proc/meminfo": "MemTotal: 99 kB\nMemAvailable: 10 kB\nSwapFree: 2 kB\n"}, 12 << 10, "node"},
		{map[string]string{
			"proc/self/limits": "Max data size  9024  unlimited  bytes\nMax address space  unlimited  unlimited  bytes\n",
			"proc/self/status": "VmData:\t1 kB\n",
		}, 8000, "ulimit -d"},
		{map[string]string{
			"proc/self/cgroup": "0::/job/step\n", "sys/fs/cgroup/job/step/memory.max": "max\n",
			"sys/fs/cgroup/job/memory.max": "7000\n", "sys/fs/cgroup/job/memory.stat": "anon 1000\nfile 6000\n",
		}, 6000, "cgroup"},
		{map[string]string{"proc/self/cgroup": "4:memory:/job\n", "sys/fs/cgroup/memory/job/memory.limit_in_bytes": "500\n"}, 500, "cgroup"},
	} {
		for name, text := range step.files {
			root[name] = &fstest.MapFile{Data: []byte(text)}
		}
		if got := read(root, 0); got.Bytes != step.bytes || !strings.Contains(got.Limit, step.limit) {
			t.Errorf("%+v, want %d by %s", got, step.bytes, step.limit)
		}
	}
}

func FuzzRead(f *testing.F) {
	f.Add([]byte("0::/../a\nMax data size 5\nVmData: 7\nMemAvailable: 1\n"))
	f.Fuzz(func(t *testing.T, text []byte) {
		file := &fstest.MapFile{Data: text}
		root := fstest.MapFS{"proc/meminfo": file, "proc/self/cgroup": file, "proc/self/limits": file, "proc/self/status": file}
		if got := read(root, 0); got.Bytes < 0 {
			t.Errorf("%+v", got)
		}
	})
}
