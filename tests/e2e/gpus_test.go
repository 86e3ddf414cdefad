package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

// mockDriver builds usr/lib/libcuda.so.1 and a usr/bin/nvidia-smi that needs it, in the host's directory.
func (h *host) mockDriver() {
	h.t.Helper()
	h.executable("lib.c", `const char *name(void) { return "GPU 0"; }`)
	h.executable("smi.c", "#include <stdio.h>\nconst char *name(void);\nint main(void) { puts(name()); }")
	r := h.program("sh", "-ec", `cd; umask 022; mkdir -p usr/lib usr/bin
		cc -shared -fPIC -Wl,-soname,libcuda.so.1 -o usr/lib/libcuda.so.1 lib.c
		cc -o usr/bin/nvidia-smi smi.c usr/lib/libcuda.so.1`)
	if r.code != 0 {
		h.t.Fatalf("building the mock driver: %s", r.stderr)
	}
}

// installDriver runs its arguments on a node that has the mock driver. It needs a mount namespace of its own.
const installDriver = `mount -t overlay -o lowerdir=$HOME/usr:/usr none /usr; mount -t tmpfs none /run
	mkdir /run/nvidia-persistenced; : >/run/nvidia-persistenced/socket; exec "$@"`

func TestGPUsWithoutCDI(t *testing.T) {
	ref := toolbox(t, "gpus-profile", images.RunConfig{})
	h := newHost(t, 0)
	h.mockDriver()
	h.env = []string{"CUDA_VISIBLE_DEVICES=3", "MUSTER_ENTRY_CDI_DIRS=" + h.newDir()}
	const want = "GPU 0\n/mine 3\n"
	for _, flag := range []string{"--entry", "--gpus=all"} {
		h.program("unshare", "--mount", "--propagation", "private", "sh", "-ec", installDriver, "sh",
			binary, "run", flag, "--read-only", "-e", "LD_LIBRARY_PATH=/mine", ref,
			"sh", "-c", "nvidia-smi; echo $LD_LIBRARY_PATH $CUDA_VISIBLE_DEVICES").expect(t, want)
	}
	h.muster("run", "--gpus", "device=1", ref, "id").expectFailure(t, 125, "CDI specification")
}

func TestCUDAForwardCompatibility(t *testing.T) {
	h := newHost(t, 0)
	h.mockDriver()
	h.executable("compat.c", `const char *name(void) { return "compat"; }`)
	h.program("sh", "-ec", `cd; umask 022; mv usr/lib/libcuda.so.1 usr/lib/libcuda.so.535.183.01
		ln -s libcuda.so.535.183.01 usr/lib/libcuda.so.1
		cc -shared -fPIC -Wl,-soname,libcuda.so.1 -o compat.so compat.c`).expect(t, "")
	compat, err := os.ReadFile(h.dir + "/compat.so")
	base, baseErr := toolboxLayer()
	if err := errors.Join(err, baseErr); err != nil {
		t.Fatal(err)
	}
	image := func(cuda, driver string) string {
		return made(t, "cuda-"+cuda+"-"+driver, images.Image{
			Config: images.RunConfig{Env: []string{"NVIDIA_REQUIRE_CUDA=cuda>=" + cuda}},
			Layers: []images.Blob{base, images.Layer(
				images.Symlink("usr/local/cuda", "/usr/local/cuda-x"),
				images.File("usr/local/cuda-x/compat/libcuda.so."+driver, string(compat)),
				images.Symlink("usr/local/cuda-x/compat/libcuda.so.1", "libcuda.so."+driver),
			)},
		})
	}
	h.env = []string{"MUSTER_ENTRY_CDI_DIRS=" + h.newDir()}
	run := func(args ...string) result {
		return h.program("unshare", append([]string{
			"--mount", "--propagation", "private", "sh", "-ec", installDriver, "sh", binary, "run", "--gpus", "all",
		}, args...)...)
	}
	newer, impossible := image("13.0", "580.65.06"), image("13.0", "525.60.13")
	run(newer, "sh", "-c", "nvidia-smi; LD_LIBRARY_PATH= nvidia-smi").expect(t, "compat\ncompat\n")
	run("--dialect", "apptainer", newer, "nvidia-smi").expect(t, "GPU 0\n")
	run(image("12.0", "525.60.13"), "nvidia-smi").expect(t, "GPU 0\n")
	run(impossible, "nvidia-smi").expectFailure(t, 125, "requires cuda>=13.0 (NVIDIA_REQUIRE_CUDA), but this node has NVIDIA driver 535.183.01")
	run("-e", "NVIDIA_DISABLE_REQUIRE=1", impossible, "nvidia-smi").expect(t, "GPU 0\n")
}

func TestEntryAddsLibrariesFabricsAndHome(t *testing.T) {
	ref := toolbox(t, "entry-libraries", images.RunConfig{})
	h := newHost(t, 0)
	h.mockDriver()
	for _, libraries := range []string{"/usr/lib", "/usr/lib/libcuda.so*"} {
		h.muster("run", "--entry", "--entry-libraries", h.dir+libraries, "-e", "LD_LIBRARY_PATH=", ref, h.dir+"/usr/bin/nvidia-smi").
			expect(t, "GPU 0\n") // the program is in the home directory
	}
	const devices = "/dev/cxi0 /dev/gdrdrv /dev/hfi1_0 /dev/knem /dev/xpmem"
	const fabric = `cd; mkdir dev; mount -t tmpfs none dev; cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fuse dev
		mount --move dev /dev; for d in ` + devices + `; do cp -a /dev/null $d; done; exec "$@"`
	h.program("unshare", "--mount", "--propagation", "private", "sh", "-ec", fabric, "sh",
		binary, "run", "--entry", ref, "sh", "-c", "echo /dev/cx* /dev/gd* /dev/hf* /dev/kn* /dev/xp*").expect(t, devices+"\n")
}

// mockSpec has the structure of what nvidia-ctk generates.
const mockSpec = `cdiVersion: 0.7.0
kind: nvidia.com/gpu
devices:
- {name: "0", containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/null}]}}
- {name: "1", containerEdits: {deviceNodes: [{path: /dev/nvidia1, hostPath: /dev/null}], additionalGids: [44]}}
- {name: failing, containerEdits: {hooks: [{hookName: createContainer, path: %[1]s/hook, args: [hook, fail]}]}}
- {name: stuck, containerEdits: {hooks: [{hookName: createContainer, path: %[1]s/hook, args: [hook, hang], timeout: 1}]}}
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  mounts:
  - {hostPath: %[1]s/usr/bin/nvidia-smi, containerPath: /usr/bin/nvidia-smi, options: [ro, nosuid, nodev, bind]}
  - {hostPath: %[1]s/usr/lib/libcuda.so.1, containerPath: /driver/libcuda.so.550.1, options: [ro, nosuid, nodev, bind]}
  hooks:
  - {hookName: createContainer, path: %[1]s/hook, args: [hook, create-symlinks, --link, "libcuda.so.1::/driver/libcuda.so"]}
  - {hookName: createContainer, path: %[1]s/hook, args: [hook, update-ldcache, --folder, /driver]}
`

// mockHook finds the root file system as OCI hooks do: through the state on standard input and the bundle.
const mockHook = `#!/bin/sh -e
bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
root=$(sed 's/.*"root":{"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
test -e "${root:?}/driver/libcuda.so.550.1"
case $1 in
create-symlinks) ln -s "${3%::*}" "$root${3#*::}" ;;
update-ldcache) ldconfig -r "$root" "$3" ;;
fail) echo driver mismatch; exit 3 ;;
hang) sleep 100 ;;
esac
`

func TestGPUsWithCDI(t *testing.T) {
	ref := toolbox(t, "gpus-cdi", images.RunConfig{})
	node := newHost(t, 0)
	node.mockDriver()
	node.executable("hook", mockHook)
	node.executable("cdi/other.json", "{another vendor's damaged file")
	dirs := "--entry-cdi-dirs=" + filepath.Dir(node.executable("cdi/nvidia.yaml", fmt.Sprintf(mockSpec, node.dir)))
	withEachUser(t, func(t *testing.T, h *host) {
		h.muster("run", dirs, "--gpus", "device=1", "--read-only", ref, "sh", "-ec",
			"nvidia-smi; cat /dev/nvidia1; readlink -e /driver/libcuda.so; echo /dev/nvidia* $NVIDIA_VISIBLE_DEVICES",
		).expect(t, "GPU 0\n/driver/libcuda.so.550.1\n/dev/nvidia1 void\n")
	})
	node.muster("run", dirs, "--gpus", "2", ref, "sh", "-c", "echo /dev/nvidia*; id -G").expect(t, "/dev/nvidia0 /dev/nvidia1\n0 44\n")
	node.muster("run", dirs, "--entry", "--entry-cdi", "nvidia.com/gpu=0", ref, "nvidia-smi").expect(t, "GPU 0\n")
	for gpus, message := range map[string]string{
		"3": "nvidia.com/gpu=2", "device=failing": "driver mismatch", "device=stuck": "timed out", "many": "--gpus",
	} {
		node.muster("run", dirs, "--gpus", gpus, ref, "id").expectFailure(t, 125, message)
	}

	amd := node.executable("amd/amd.json", `{"cdiVersion": "0.6.0", "kind": "amd.com/gpu", "containerEdits": {}, "devices": [
		{"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/kfd", "hostPath": "/dev/null", "permissions": "rw"},
			{"path": "/dev/dri/renderD128", "hostPath": "/dev/null", "type": "c", "fileMode": 432, "gid": 44}]}}]}`)
	node.muster("run", "--entry-cdi-dirs", filepath.Dir(amd), "--gpus", "all", ref, "sh", "-c", "echo /dev/kf* /dev/dri/*").
		expect(t, "/dev/kfd /dev/dri/renderD128\n")
}
