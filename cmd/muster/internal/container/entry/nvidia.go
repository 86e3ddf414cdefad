package entry

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// nvidiaLibraries is where CUDA images expect the driver's libraries.
const nvidiaLibraries = "/usr/local/nvidia/lib64"

// The files of NVIDIA's driver, as glob patterns.
var (
	nvidiaLibraryNames = []string{
		"libcuda.so*", "libcudadebugger.so*", "libnvidia-*.so*", "libnvcuvid.so*", "libnvoptix.so*",
		"libEGL_nvidia.so*", "libGLESv*_nvidia.so*", "libGLX_nvidia.so*",
	}
	nvidiaPrograms = []string{
		"nvidia-smi", "nvidia-debugdump", "nvidia-persistenced", "nvidia-cuda-mps-control", "nvidia-cuda-mps-server",
		"nvidia-imex", "nvidia-imex-ctl",
	}
	// These tell the EGL, Vulkan, OpenCL and OptiX loaders about the libraries. They are below /usr/share or /etc.
	nvidiaConfigs = []string{
		"glvnd/egl_vendor.d/*nvidia*.json", "egl/egl_external_platform.d/*nvidia*.json", "vulkan/icd.d/nvidia*.json",
		"vulkan/implicit_layer.d/nvidia*.json", "OpenCL/vendors/nvidia.icd", "nvidia/nvoptix.bin",
	}
)

// Where drivers install their files, in order of preference. The linker cache adds others.
var (
	libraryDirs = []string{
		"/usr/lib/*-linux-gnu", "/usr/lib/*-linux-gnu/nvidia/current", "/usr/lib64", "/usr/lib", "/usr/lib64/nvidia",
	}
	programDirs = []string{"/usr/bin", "/usr/local/bin", "/usr/sbin", "/usr/lib/nvidia/current"}
)

// A node is where to look for a driver. Tests make one up.
type node struct {
	root   string          // of its files
	cached func() []string // the libraries in its linker cache
}

var thisNode = node{"/", runtime.HostLibraries}

// An NVIDIADriver is what a node has of NVIDIA's driver.
type NVIDIADriver struct {
	Module    string   // the version of the loaded kernel module, or ""
	Version   string   // that of libcuda.so.1 among Libraries, or ""
	Libraries []string // one file for each name
	Rejected  []string // libraries of another version than Module
	GeForce   bool     // such GPUs do not support forward compatibility
	// Workstation is set for RTX, Quadro and TITAN cards, of which only some do.
	Workstation bool
}

var workstationModel = regexp.MustCompile(`(?m)^Model:.*\b(RTX|Quadro|TITAN)\b`)

// HasCUDA reports whether d includes the library that CUDA programs load.
func (d NVIDIADriver) HasCUDA() bool {
	return slices.ContainsFunc(d.Libraries, func(f string) bool { return path.Base(f) == "libcuda.so.1" })
}

// FindNVIDIA returns this node's driver.
func FindNVIDIA() NVIDIADriver { return thisNode.findNVIDIA() }

var moduleVersion = regexp.MustCompile(`\b\d{3,}\.\d+(\.\d+)?\b`)

// findNVIDIA prefers the directories in which the host's own programs find the driver. Like NVIDIA's tools, it takes only
// libraries that match the kernel module: others are left from an upgrade, or are forward-compatibility libraries.
func (n node) findNVIDIA() (d NVIDIADriver) {
	d.Module = moduleVersion.FindString(n.read("/sys/module/nvidia/version") + " " + n.read("/proc/driver/nvidia/version"))
	var dirs []string
	for _, f := range n.cached() {
		dir := path.Dir(f)
		if isNVIDIALibrary(path.Base(f)) && path.Base(dir) != "stubs" && !slices.Contains(dirs, dir) {
			dirs = append(dirs, dir)
		}
	}
	taken := map[string]bool{}
	for _, f := range n.glob(append(dirs, libraryDirs...), nvidiaLibraryNames) {
		real, _ := filepath.EvalSymlinks(f)
		switch name, version := path.Base(f), runtime.NVIDIAVersion(real); {
		case taken[name] || !usableLibrary(f):
		case version != "" && d.Module != "" && version != d.Module:
			d.Rejected = append(d.Rejected, f)
		default:
			taken[name] = true
			d.Libraries = append(d.Libraries, f)
			if name == "libcuda.so.1" {
				d.Version = version
			}
		}
	}
	for _, f := range n.glob([]string{"/proc/driver/nvidia/gpus"}, []string{"*/information"}) {
		text, _ := os.ReadFile(f)
		d.GeForce = d.GeForce || strings.Contains(string(text), "GeForce")
		d.Workstation = d.Workstation || workstationModel.Match(text) && !strings.Contains(string(text), "Server Edition")
	}
	return d
}

func isNVIDIALibrary(name string) bool {
	return slices.ContainsFunc(nvidiaLibraryNames, func(pattern string) bool {
		ok, _ := path.Match(pattern, name)
		return ok
	})
}

func (n node) read(file string) string {
	b, _ := os.ReadFile(path.Join(n.root, file))
	return string(b)
}

// glob returns paths that include n.root.
func (n node) glob(dirs, patterns []string) (files []string) {
	for _, dir := range dirs {
		for _, pattern := range patterns {
			found, _ := filepath.Glob(path.Join(n.root, dir, pattern)) // an invalid pattern matches nothing
			files = append(files, found...)
		}
	}
	return files
}

// addNVIDIA adds the driver's libraries, programs and loader configuration.
func (e *Entry) addNVIDIA(n node) {
	d := n.findNVIDIA()
	dirs := slices.Clone(programDirs)
	for _, f := range d.Libraries {
		e.addLibrary(f, nvidiaLibraries)
		if path.Base(f) == "libcuda.so.1" { // a driver under a prefix of its own has its programs there
			dirs = append(dirs, path.Join("/", strings.TrimPrefix(f, n.root), "../../bin"))
		}
	}
	for _, f := range n.glob(dirs, nvidiaPrograms) {
		e.addOptional(f, path.Join("/usr/bin", path.Base(f)), true)
	}
	for _, f := range n.glob([]string{"/usr/share", "/etc"}, nvidiaConfigs) {
		if !isForeignConfig(path.Base(f)) {
			e.addOptional(f, path.Join("/", strings.TrimPrefix(f, n.root)), true)
			e.addNamedLibraries(f, d.Libraries)
		}
	}
	for _, f := range n.glob([]string{"/dev"}, []string{"gdrdrv"}) {
		e.addOptional(f, "/dev/gdrdrv", false)
	}
	if version := cmp.Or(d.Module, d.Version); version != "" && d.HasCUDA() {
		e.Drivers.NVIDIA = &runtime.NVIDIA{Version: version, Dir: nvidiaLibraries, Compat: !d.GeForce, Workstation: d.Workstation}
	}
}

// absoluteLibrary matches the path by which a loader's manifest names a library, as those of the driver's RPMs do.
var absoluteLibrary = regexp.MustCompile(`"library_path"\s*:\s*"(/[^"]+)"`)

// addNamedLibraries also puts the driver's libraries where a manifest expects them.
func (e *Entry) addNamedLibraries(manifest string, libraries []string) {
	if path.Ext(manifest) != ".json" {
		return
	}
	text, _ := os.ReadFile(manifest) // the loader could not read it either
	for _, m := range absoluteLibrary.FindAllStringSubmatch(string(text), -1) {
		if i := slices.IndexFunc(libraries, func(f string) bool { return path.Base(f) == path.Base(m[1]) }); i >= 0 {
			e.addOptional(libraries[i], path.Clean(m[1]), true)
		}
	}
}

// isForeignConfig reports whether a file describes the 32-bit libraries, which containers do not get.
func isForeignConfig(name string) bool { return strings.Contains(name, ".i686.") }

// DriversFor returns e.Drivers with the requirements that NVIDIA_REQUIRE_* variables in a container's environment make.
// NVIDIA_DISABLE_REQUIRE drops them, there or in the caller's environment. So does NVIDIA_VISIBLE_DEVICES=void, with which
// enroot's users run a CUDA image without GPUs.
func (e Entry) DriversFor(container, caller []string) runtime.Drivers {
	drivers := e.Drivers
	disable := strings.ToLower(cmp.Or(runtime.Getenv(container, disableRequire), runtime.Getenv(caller, disableRequire)))
	const visible = "NVIDIA_VISIBLE_DEVICES"
	noGPUs := runtime.Getenv(container, visible) == "void" || runtime.Getenv(caller, visible) == "void"
	if drivers.NVIDIA == nil || noGPUs || !slices.Contains([]string{"", "0", "false"}, disable) {
		return drivers
	}
	drivers.NVIDIA = new(*drivers.NVIDIA)
	for _, kv := range container {
		name, value, _ := strings.Cut(kv, "=")
		isLast := value == runtime.Getenv(container, name)
		// Jetson's variables have the same prefix, but are not requirements.
		if strings.HasPrefix(name, "NVIDIA_REQUIRE_") && !strings.HasPrefix(name, "NVIDIA_REQUIRE_JETPACK") && isLast {
			drivers.NVIDIA.Require = append(drivers.NVIDIA.Require, kv)
		}
	}
	return drivers
}

const disableRequire = "NVIDIA_DISABLE_REQUIRE"
