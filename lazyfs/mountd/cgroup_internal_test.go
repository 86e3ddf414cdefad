package mountd

import "testing"

func TestProcessorGroup(t *testing.T) {
	const (
		v1     = "35 24 0:30 / /sys/fs/cgroup/cpu,cpuacct rw,nosuid shared:15 - cgroup cgroup rw,cpu,cpuacct\n"
		inside = "35 24 0:30 /docker/abc /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n"
		set    = "36 24 0:31 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n"
		v2     = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
		hybrid = "30 23 0:26 / /sys/fs/cgroup/unified rw shared:4 - cgroup2 cgroup2 rw\n"
	)
	for _, x := range []struct {
		name, cgroups, mounts, dir string
		v2                         bool
	}{
		{"RHEL 8", "4:cpuset:/\n3:cpu,cpuacct:/muster.slice/a.service\n1:name=systemd:/x\n0::/\n", set + hybrid + v1, "/sys/fs/cgroup/cpu,cpuacct/muster.slice/a.service", false},
		{"RHEL 9", "0::/muster.slice/a.service/agent\n", v2, "/sys/fs/cgroup/muster.slice/a.service/agent", true},
		{"container", "3:cpu:/docker/abc/d\n", set + inside, "/sys/fs/cgroup/cpu/d", false},
		{"elsewhere", "3:cpu:/docker/def\n", inside, "", false},
		{"not mounted", "3:cpu:/\n0::/\n", hybrid, "", false},
		{"none", "", v2, "", false},
	} {
		if dir, v2 := cpuCgroup(x.cgroups, x.mounts); dir != x.dir || v2 != x.v2 {
			t.Errorf("%s: %q, version 2: %v", x.name, dir, v2)
		}
	}
}
