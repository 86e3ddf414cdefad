package doctor

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
)

// A gpuNode is what doctor sees of a node's NVIDIA GPUs.
type gpuNode struct {
	driver  entry.NVIDIADriver
	devices []string // base names
}

// gpus checks what containers get of the node's GPUs and the site's libraries. It runs nothing on a GPU, so it reports
// nothing as ok.
func (d *doctor) gpus() {
	for _, pattern := range d.Config.Entry.Libraries {
		if found, _ := filepath.Glob(pattern); len(found) == 0 {
			d.add(note, "libraries", "", "this node has no %s, which is in entry.libraries", pattern)
		}
	}
	e, err := d.Config.Entry.Resolve(nil)
	if err == nil {
		err = e.CheckDevices()
	}
	if err != nil {
		d.add(fail, "gpus", "generate the CDI specification again, or correct entry.cdi", "no job step can start: %v", err)
		return
	}
	n := gpuNode{driver: entry.FindNVIDIA()}
	devices, _ := filepath.Glob("/dev/nvidia*")
	for _, device := range devices {
		n.devices = append(n.devices, filepath.Base(device))
	}
	d.nvidia(n)
	if _, err := os.Stat("/dev/kfd"); err == nil {
		d.add(note, "gpus", "muster run --gpus all IMAGE rocminfo", "this node has AMD's /dev/kfd; no program was run on a GPU")
	}
}

func (d *doctor) nvidia(n gpuNode) {
	const try = "muster run --gpus all IMAGE nvidia-smi"
	usesCDI := slices.ContainsFunc(d.Config.Entry.CDI, func(device string) bool { return filepath.Dir(device) == "nvidia.com" })
	switch {
	case n.driver.Module == "" && len(n.devices) == 0:
	case !usesCDI && !slices.Contains(d.Config.Entry.Profiles, "nvidia"):
		d.add(warn, "gpus", "add nvidia to entry.profiles, or nvidia.com/gpu=all to entry.cdi", "containers do not get NVIDIA's driver")
	case !n.driver.HasCUDA() && len(n.driver.Rejected) > 0:
		d.add(warn, "gpus", "reboot, or reload the nvidia module", "CUDA cannot work: the kernel module is %s, but %s is not",
			n.driver.Module, n.driver.Rejected[0])
	case !n.driver.HasCUDA() && !usesCDI:
		d.add(warn, "gpus", "install the driver's libraries, and add their directory to /etc/ld.so.conf.d",
			"CUDA cannot work: libcuda.so.1 is neither in the linker cache nor in a standard directory")
	case !slices.Contains(n.devices, "nvidiactl") || !slices.Contains(n.devices, "nvidia-uvm"):
		d.add(warn, "gpus", "run 'nvidia-modprobe -c 0' and 'nvidia-modprobe -c 0 -u' at boot",
			"CUDA cannot work: /dev/nvidiactl or /dev/nvidia-uvm is missing, and a container cannot create it")
	case usesCDI:
		d.add(note, "gpus", try, "containers get NVIDIA's driver through CDI; no program was run on a GPU")
	default:
		d.add(note, "gpus", try, "containers get NVIDIA's driver %s; no program was run on a GPU",
			cmp.Or(n.driver.Module, n.driver.Version, "of an unknown version"))
	}
}
