package entry

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/agent/runtime/cdi"
)

var (
	gpuKinds    = []string{"nvidia.com/gpu", "amd.com/gpu"}
	gpuProfiles = []string{"nvidia", "kfd"}
)

// GPUVariables are how schedulers tell a task which of a node's GPUs it may use.
var GPUVariables = []string{
	"CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL",
	"ZE_AFFINITY_MASK",
}

// GPUs is a request for GPUs. The zero value requests none.
type GPUs struct {
	ids []string // "all", indexes, UUIDs or qualified CDI names
}

const maxGPUs = 1024

// ParseGPUs reads a request in Docker's syntax: all, a count, or device=ID[,ID...].
func ParseGPUs(s string) (g GPUs, err error) {
	text := strings.TrimPrefix(strings.Trim(s, `"`), "count=") // Docker needs the quotes around a list
	if text == "" {
		return g, nil
	}
	if n, err := strconv.Atoi(text); err == nil && n >= 0 && n <= maxGPUs {
		for i := range n {
			g.ids = append(g.ids, strconv.Itoa(i))
		}
		return g, nil
	}
	list, explicit := strings.CutPrefix(text, "device=")
	g.ids = strings.Split(list, ",")
	for _, id := range g.ids {
		plain := id != "" && !strings.Contains(id, "=") && (explicit || id == "all" || len(g.ids) > 1)
		if !plain && !qualified(id) {
			return GPUs{}, fmt.Errorf("%q is not all, a count or device=ID[,ID...]", s)
		}
	}
	return g, nil
}

func qualified(id string) bool { return strings.Contains(id, "/") && strings.Contains(id, "=") }

func (g GPUs) requested() bool { return len(g.ids) > 0 }

func (g GPUs) all() bool {
	return slices.ContainsFunc(g.ids, func(id string) bool { return id == "all" || strings.HasSuffix(id, "=all") })
}

// addDevices adds the configured CDI devices and the requested GPUs.
func (e *Entry) addDevices(c Config, gpus GPUs, environ []string) error {
	if len(c.CDI) == 0 && !gpus.requested() {
		return nil
	}
	registry, err := cdi.Load(c.CDIDirs)
	if err != nil {
		return err
	}
	var devices []string
	for _, d := range c.CDI {
		kind, _, _ := strings.Cut(d, "=")
		if gpus.requested() && slices.Contains(gpuKinds, kind) {
			continue
		}
		if _, err := registry.Resolve([]string{d}); err == nil {
			devices = append(devices, d)
		} else if !errors.Is(err, cdi.ErrNoKind) {
			return fmt.Errorf("entry.cdi: %w", err)
		}
	}
	for _, id := range gpus.ids {
		device, err := qualify(registry, id)
		switch {
		case err != nil:
			return fmt.Errorf("--gpus: %w", err)
		case device != "":
			devices = append(devices, device)
		case id != "all":
			return fmt.Errorf("--gpus: selecting GPUs needs a CDI specification in %s; use --gpus all, or generate one "+
				"with nvidia-ctk or amd-ctk", strings.Join(c.CDIDirs, " or "))
		case !e.addGPUProfiles():
			return errors.New("--gpus: this node has no NVIDIA or AMD GPU driver and no CDI specification for one")
		}
	}
	in, err := registry.Resolve(devices)
	if err != nil {
		return fmt.Errorf("--gpus: %w", err)
	}
	for _, m := range slices.Concat(in.Nodes, in.Mounts) {
		e.Binds = append(e.Binds, runtime.Bind{Source: m.Host, Target: m.Container, ReadOnly: m.ReadOnly})
	}
	e.Drivers.Hooks, e.Drivers.Groups = in.Hooks, in.Groups
	e.env = append(e.env, in.Env...)
	if gpus.all() { // a subset is numbered from 0 in the container, so the node's indexes would be wrong
		assigned, _ := ExpandEnv(GPUVariables, environ)
		e.env = append(e.env, assigned...)
	}
	return nil
}

// qualify returns the CDI name of a GPU, or "" if the node has no specification for GPUs.
func qualify(registry *cdi.Registry, id string) (device string, invalid error) {
	if qualified(id) {
		return id, nil
	}
	for _, kind := range gpuKinds {
		if _, err := registry.Devices(kind); err == nil {
			return kind + "=" + id, nil
		} else if invalid == nil && !errors.Is(err, cdi.ErrNoKind) {
			invalid = err
		}
	}
	return "", invalid
}

func (e *Entry) addGPUProfiles() bool {
	found := e.addProfile(profiles["nvidia"])
	if _, err := os.Stat("/dev/kfd"); err == nil { // /dev/dri alone is often just the management controller's display
		found = e.addProfile(profiles["kfd"])
	}
	return found
}
