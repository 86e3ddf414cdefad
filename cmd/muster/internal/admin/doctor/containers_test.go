package doctor

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
)

func printed(r Report) string {
	var b strings.Builder
	r.Print(&b)
	return strings.Join(strings.Fields(b.String()), " ")
}

func TestKernelLimitsNameTheirRemedy(t *testing.T) {
	disk := runtime.ProbeOptions{Scratch: "/var/tmp", Layers: "/var/tmp"}
	for _, c := range []struct {
		support runtime.Support
		options runtime.ProbeOptions
		want    []string
	}{
		{runtime.Support{Write: "read-only", Remove: "read-only", Named: "denied"}, disk, []string{"warn overlay", "5.11"}},
		{runtime.Support{Remove: "EIO"}, disk, []string{"warn overlay", "-> set hooks.containers"}},
		{runtime.Support{Remove: "EIO"}, runtime.ProbeOptions{WritableSize: 1}, []string{"warn overlay", "-> unset run.writable-size"}},
		{runtime.Support{Scratch: "/tmp"}, disk, []string{"ok overlay", "kept in /tmp"}},
		{runtime.Support{Share: "ENOSYS"}, disk, []string{"warn mounts", "5.2"}},
		{runtime.Support{Named: "EINVAL"}, disk, []string{"warn named", "-> set hooks.containers"}},
	} {
		var d doctor
		d.containerLimits(c.support, c.options, "6.1")
		for _, want := range c.want {
			if got := printed(d.report); !strings.Contains(got, want) {
				t.Errorf("%+v: no %q in %q", c.support, want, got)
			}
		}
	}
}

func TestGPUSetupsThatCannotWork(t *testing.T) {
	driver := entry.NVIDIADriver{Module: "550.54.15", Libraries: []string{"/usr/lib64/libcuda.so.1"}}
	upgraded := entry.NVIDIADriver{Module: "550.54.15", Rejected: []string{"/usr/lib64/libcuda.so.1"}}
	devices := []string{"nvidia0", "nvidiactl", "nvidia-uvm"}
	profile := entry.Config{Profiles: []string{"nvidia"}}
	for want, c := range map[string]struct {
		node  gpuNode
		entry entry.Config
	}{
		"note gpus containers get NVIDIA's driver 550.54.15":   {gpuNode{driver, devices}, profile},
		"note gpus containers get NVIDIA's driver through CDI": {gpuNode{driver, devices}, entry.Config{CDI: []string{"nvidia.com/gpu=all"}}},
		"warn gpus containers do not get":                      {gpuNode{driver, devices}, entry.Config{}},
		"warn gpus CUDA cannot work: the kernel module":        {gpuNode{upgraded, devices}, profile},
		"warn gpus CUDA cannot work: libcuda.so.1":             {gpuNode{entry.NVIDIADriver{}, devices}, profile},
		"warn gpus CUDA cannot work: /dev/nvidiactl or":        {gpuNode{driver, devices[:2]}, profile},
		"": {gpuNode{}, profile},
	} {
		d := doctor{Options: Options{Config: &config.Config{Entry: c.entry}}}
		d.nvidia(c.node)
		if got := printed(d.report); !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
