package e2e

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestHomeDoesNotHideTheImagesSoftware(t *testing.T) {
	h := newHost(t, 0)
	base, err := toolboxLayer()
	if err := errors.Join(err, os.WriteFile(h.dir+"/input", []byte("mine\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	image := func(name, file string) string {
		script := images.File(h.dir[1:]+"/"+file, "#!/bin/sh\necho image\n")
		if strings.Contains(file, "bin/") {
			script.Mode = 0o755
		}
		return made(t, "home-"+name+strings.ToLower(strings.ReplaceAll(h.dir, "/", "-")), images.Image{Layers: []images.Blob{base, images.Layer(script)}})
	}
	run := func(ref, script string, flags ...string) result {
		return h.muster(append(append([]string{"run", "--entry", "-e", "HOME=" + h.dir}, flags...), ref, "sh", "-ec", script)...)
	}
	conda := image("conda", "miniconda3/bin/tool")
	for ref, script := range map[string]string{
		conda:                            "~/miniconda3/bin/tool",
		image("script", "app/start.txt"): "sh " + h.dir + "/app/start.txt",
	} {
		if r := run(ref, script+"; cat ~/input"); r.code != 0 || r.stdout != "image\nmine\n" || !strings.Contains(r.stderr, "read-only") {
			t.Errorf("%s: %+v", script, r)
		}
	}

	h.program("sh", "-ec", "mkdir -p ~/.local; echo mine >~/.local/own").expect(t, "")
	if r := run(image("local", ".local/bin/tool"), "cd "+h.dir+"; .local/bin/tool >.local/out; cat .local/own"); r.code != 0 || r.stdout != "mine\n" {
		t.Errorf("a directory that both have: %+v", r)
	}
	h.program("sh", "-ec", "cd ~/.local; test ! -e bin; cat out").expect(t, "image\n")

	run(image("cache", ".cache/pip/x"), "echo 1 >~/first").expect(t, "")
	run(conda, "echo 2 >~/second", "--bind", h.dir).expect(t, "")
	h.program("cat", h.dir+"/first", h.dir+"/second").expect(t, "1\n2\n")
}

func TestResultsBesideTheImagesSoftwareAreKept(t *testing.T) {
	for _, uid := range []uint32{0, somebody} {
		h := newHost(t, uid)
		base, err := toolboxLayer()
		if err != nil {
			t.Fatal(err)
		}
		work := h.dir[1:] + "/work/"
		ref := made(t, "results"+strings.ToLower(strings.ReplaceAll(h.dir, "/", "-")), images.Image{Layers: []images.Blob{base, images.Layer(
			images.File(work+".cargo/bin/tool", "#!/bin/sh\ncat .rustup/settings.toml\n").With(0o755, 0, 0),
			images.File(work+".rustup/settings.toml", "image\n"), images.File(work+"data/sample", "x"),
			images.File(work+".cache/a.py", "x"), images.File(work+"start", "#!/bin/sh\n").With(0o755, 0, 0),
		)}})
		h.program("sh", "-ec", `mkdir ~/work; cd ~/work; mkfifo started go
			run() { HOME=/ "$0" run --entry -w "$PWD" `+ref+` sh -ec "$1" 2>/dev/null; }
			run 'echo unused >first'
			run 'echo >started; read go <go; .cargo/bin/tool >third' &
			read started <started
			run '.cargo/bin/tool >second; echo lost >.cargo/out' || echo refused
			run '.cargo/bin/tool >/dev/null; echo kept >data; echo kept >.cache'; rm data .cache; mkdir data
			HOME=/ "$0" run --entry -w "$PWD" --bind "$PWD/data:$PWD/.cargo/set" `+ref+` \
				sh -ec '.cargo/bin/tool >.cargo/set/bound' 2>/dev/null
			rm data/bound; rmdir data
			echo >go; wait $!; rm started go
			cat first second third; ls -A`, binary).expect(t, "refused\nunused\nimage\nimage\nfirst\nsecond\nthird\n")
		if uid != 0 {
			continue
		}
		h.program("unshare", "--mount", "--propagation", "private", "sh", "-ec", `mount --bind -o ro ~/work ~/work; cd ~/work
			HOME=/ "$0" run --entry -w "$PWD" "$1" sh -c '.cargo/bin/tool; cat first; echo lost >new || echo refused' 2>/dev/null`,
			binary, ref).expect(t, "image\nunused\nrefused\n")
		// There is room for a working directory and a result, but not for three placeholders.
		h.program("unshare", "--mount", "--propagation", "private", "sh", "-ec", `mount -t tmpfs -o nr_inodes=3 full ~/work; cd ~/work
			HOME=/ "$0" run --entry -w "$PWD/new" --bind "/etc:$PWD/set" "$1" sh -ec '../start; echo kept >out' 2>/dev/null
			cat new/out; ls -A`, binary, ref).expect(t, "kept\nnew\n")
	}
}

func TestNGCLibrariesNeedAListedDriver(t *testing.T) {
	h := newHost(t, 0)
	h.mockDriver()
	h.executable("compat.c", `const char *name(void) { return "compat"; }
#ifdef BRANCH
__attribute__((section(".note.cuda.fwd_compatibility"), used))
static const char note[] = "NVIDIA Corporation\0{\"Driver\": [" BRANCH "]}";
#endif`)
	h.program("sh", "-ec", `cd; umask 022; mv usr/lib/libcuda.so.1 usr/lib/libcuda.so.545.23.08
		ln -s libcuda.so.545.23.08 usr/lib/libcuda.so.1
		build() { cc -shared -fPIC -Wl,-soname,libcuda.so.1 compat.c "$@" 2>/dev/null; }
		build -o none.so; build -o 535.so -DBRANCH='"535"'; build -o 545.so -DBRANCH='"545"'`).expect(t, "")
	h.env = []string{"MUSTER_ENTRY_CDI_DIRS=" + h.newDir()}
	for listed, want := range map[string]string{"none": "GPU 0\n", "535": "GPU 0\n", "545": "compat\n"} {
		library, err := os.ReadFile(h.dir + "/" + listed + ".so")
		base, baseErr := toolboxLayer()
		if err := errors.Join(err, baseErr); err != nil {
			t.Fatal(err)
		}
		ref := made(t, "ngc-"+listed, images.Image{Layers: []images.Blob{base, images.Layer(
			images.File("usr/local/cuda/compat/lib.real/libcuda.so.560.35.03", string(library)),
			images.Symlink("usr/local/cuda/compat/lib.real/libcuda.so.1", "libcuda.so.560.35.03"),
		)}})
		h.program("unshare", "--mount", "--propagation", "private", "sh", "-ec", installDriver, "sh",
			binary, "run", "--gpus", "all", ref, "nvidia-smi").expect(t, want)
	}
}
