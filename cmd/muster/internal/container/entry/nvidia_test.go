package entry

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/runtime"
)

// makeFiles creates files with the given contents, or links for "->TARGET", and returns their root.
func makeFiles(t *testing.T, files map[string]string) string {
	t.Helper()
	root := t.TempDir()
	for name, text := range files {
		file := filepath.Join(root, name)
		err := os.MkdirAll(filepath.Dir(file), 0o755)
		if target, isLink := strings.CutPrefix(text, "->"); err == nil && isLink {
			err = os.Symlink(target, file)
		} else if err == nil {
			err = os.WriteFile(file, []byte(text), 0o644)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return root
}

func sourcesByTarget(e Entry, root string) map[string]string {
	sources := map[string]string{}
	for _, b := range e.Binds {
		sources[b.Target] = strings.TrimPrefix(b.Source, root)
	}
	return sources
}

func TestDriverIsFoundThroughTheLinkerCache(t *testing.T) {
	root := makeFiles(t, map[string]string{
		"proc/driver/nvidia/version":                     "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.15  Tue Mar  5 2024\nGCC version: 12.2.0",
		"cm/driver/lib64/libcuda.so.550.54.15":           "",
		"cm/driver/lib64/libcuda.so.1":                   "->libcuda.so.550.54.15",
		"cm/driver/lib64/libEGL_nvidia.so.0":             "",
		"cm/driver/bin/nvidia-smi":                       "",
		"cuda/stubs/libcuda.so.1":                        "",
		"cuda/compat/libcuda.so.580.65.06":               "",
		"cuda/compat/libcuda.so.1":                       "->libcuda.so.580.65.06",
		"usr/lib64/libnvidia-ml.so.535.183.01":           "", // left from an upgrade
		"usr/lib/libGLX_nvidia.so.0":                     "\x7fELF\x01",
		"usr/share/glvnd/egl_vendor.d/10_nvidia.json":    "",
		"usr/share/glvnd/egl_vendor.d/50_mesa.json":      "",
		"usr/share/vulkan/icd.d/nvidia_icd.i686.json":    "",
		"etc/vulkan/icd.d/nvidia_icd.json":               "",
		"proc/driver/nvidia/gpus/0000:01:00/information": "Model: NVIDIA H100",
	})
	var e Entry
	e.addNVIDIA(node{root, func() []string {
		return []string{"/cuda/stubs/libcuda.so.1", "/cuda/compat/libcuda.so.1", "/cm/driver/lib64/libcuda.so.1", "/lib/libc.so.6"}
	}})
	want := map[string]string{
		nvidiaLibraries + "/libcuda.so.1":              "/cm/driver/lib64/libcuda.so.1",
		nvidiaLibraries + "/libcuda.so.550.54.15":      "/cm/driver/lib64/libcuda.so.550.54.15",
		nvidiaLibraries + "/libEGL_nvidia.so.0":        "/cm/driver/lib64/libEGL_nvidia.so.0",
		"/usr/bin/nvidia-smi":                          "/cm/driver/bin/nvidia-smi",
		"/usr/share/glvnd/egl_vendor.d/10_nvidia.json": "/usr/share/glvnd/egl_vendor.d/10_nvidia.json",
		"/etc/vulkan/icd.d/nvidia_icd.json":            "/etc/vulkan/icd.d/nvidia_icd.json",
	}
	if got := sourcesByTarget(e, root); !maps.Equal(got, want) {
		t.Errorf("binds: %q", got)
	}
	if n := e.Drivers.NVIDIA; n == nil || n.Version != "550.54.15" || !n.Compat {
		t.Errorf("driver: %+v", n)
	}
}

func TestGeForceHasNoForwardCompatibility(t *testing.T) {
	var e Entry
	e.addNVIDIA(node{makeFiles(t, map[string]string{
		"usr/lib/x86_64-linux-gnu/nvidia/current/libcuda.so.535.183.01": "",
		"usr/lib/x86_64-linux-gnu/nvidia/current/libcuda.so.1":          "->libcuda.so.535.183.01",
		"proc/driver/nvidia/gpus/0000:01:00/information":                "Model: NVIDIA GeForce RTX 4090",
	}), func() []string { return nil }})
	if n := e.Drivers.NVIDIA; n == nil || n.Version != "535.183.01" || n.Compat {
		t.Errorf("driver: %+v", n)
	}
}

func TestWorkstationCards(t *testing.T) {
	for model, want := range map[string]bool{
		"NVIDIA RTX A6000": true, "Quadro GV100": true, "NVIDIA H100 80GB HBM3": false, "NVIDIA RTX PRO 6000 Blackwell Server Edition": false,
	} {
		n := node{makeFiles(t, map[string]string{"proc/driver/nvidia/gpus/0000:01:00/information": "Model: \t " + model}), func() []string { return nil }}
		if got := n.findNVIDIA().Workstation; got != want {
			t.Errorf("%s: %v", model, got)
		}
	}
}

func TestRequirementsCanBeOverridden(t *testing.T) {
	e := Entry{Drivers: runtime.Drivers{NVIDIA: &runtime.NVIDIA{Version: "535.1"}}}
	const image = "NVIDIA_REQUIRE_CUDA=cuda>=13.0 NVIDIA_REQUIRE_JETPACK_HOST_MOUNTS=base "
	for _, c := range []struct{ container, caller, want string }{
		{"", "", "NVIDIA_REQUIRE_CUDA=cuda>=13.0"},
		{"NVIDIA_REQUIRE_CUDA=cuda>=12.0", "", "NVIDIA_REQUIRE_CUDA=cuda>=12.0"},
		{"NVIDIA_DISABLE_REQUIRE=true", "", ""},
		{"", "NVIDIA_DISABLE_REQUIRE=1", ""},
		{"NVIDIA_VISIBLE_DEVICES=all", "NVIDIA_VISIBLE_DEVICES=void", ""},
		{"", "NVIDIA_DISABLE_REQUIRE=false", "NVIDIA_REQUIRE_CUDA=cuda>=13.0"},
	} {
		got := e.DriversFor(strings.Fields(image+c.container), strings.Fields(c.caller)).NVIDIA.Require
		if !slices.Equal(got, strings.Fields(c.want)) {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

func TestSiteLibrariesExtendTheLinkersPath(t *testing.T) {
	root := makeFiles(t, map[string]string{
		"ofi/lib/libnccl-net.so": "", "ofi/lib/libnccl-net.la": "", "lib64/libcxi.so.1": "", "lib64/libc.so.6": "",
	})
	c := Config{Libraries: []string{root + "/ofi/lib/", root + "/lib64/libcxi.so*", root + "/missing"}}
	e, err := c.Resolve(nil)
	if err = errors.Join(err, c.Check()); err != nil {
		t.Fatal(err)
	}
	if want := []string{root + "/ofi/lib/libnccl-net.so", siteLibraries + "/libcxi.so.1"}; !slices.Equal(e.Drivers.Libraries, want) {
		t.Errorf("libraries: %q", e.Drivers.Libraries)
	}
	want := map[string]string{root + "/ofi/lib": "/ofi/lib", siteLibraries + "/libcxi.so.1": "/lib64/libcxi.so.1"}
	if got := sourcesByTarget(e, root); !maps.Equal(got, want) {
		t.Errorf("binds: %q", got)
	}
	if got := e.Env([]string{"LD_LIBRARY_PATH=/own"}); !slices.Equal(got, []string{"LD_LIBRARY_PATH=" + root + "/ofi/lib:" + siteLibraries + ":/own"}) {
		t.Errorf("environment: %q", got)
	}
	for _, wrong := range []string{"lib", "/", "/usr/lib64/", "/lib/aarch64-linux-gnu", "/a:/b", "/opt/$V/lib", "/opt/[/lib"} {
		if (Config{Libraries: []string{wrong}}).Check() == nil {
			t.Errorf("entry.libraries accepts %q", wrong)
		}
	}
}
