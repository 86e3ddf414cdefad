package e2e

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// toolbox pushes a small image with the host's shell, some of its programs and its C library.
func toolbox(t *testing.T, name string, config images.RunConfig) string {
	t.Helper()
	layer, err := toolboxLayer()
	if err != nil {
		t.Fatal(err)
	}
	return made(t, name, images.Image{Config: config, Layers: []images.Blob{layer}})
}

var toolboxLayer = sync.OnceValues(func() (images.Blob, error) {
	entries := []images.Entry{
		images.Dir("dev"), images.Dir("proc"), images.Dir("sys"), images.Dir("home"), images.Dir("work"),
		images.Dir("tmp").With(0o1777, 0, 0), images.File("etc/hosts", ""), images.File("etc/resolv.conf", ""),
		images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\napp:x:4321:4321::/work:/bin/sh\n"),
		images.File("etc/group", "root:x:0:\n"), images.File("etc/environment", "OWN=1\n"),
		images.File("bin/orphan", "#!/no/such/interpreter\n").With(0o755, 0, 0),
	}
	files := strings.Fields("/bin/sh /bin/cat /bin/env /bin/grep /bin/id /bin/printf /bin/readlink /bin/sleep")
	needed, err := exec.Command("ldd", files...).Output()
	if err != nil {
		return images.Blob{}, err
	}
	for _, m := range regexp.MustCompile(`(/\S+) \(0x`).FindAllStringSubmatch(string(needed), -1) {
		files = append(files, m[1])
		if dir, ok := strings.CutSuffix(m[1], "libc.so.6"); ok {
			for _, lib := range strings.Fields("m.so.6 dl.so.2 rt.so.1 pthread.so.0 util.so.1 resolv.so.2") {
				files = append(files, dir+"lib"+lib)
			}
		}
	}
	slices.Sort(files)
	for _, f := range slices.Compact(files) {
		b, err := os.ReadFile(f)
		if err != nil {
			return images.Blob{}, err
		}
		entries = append(entries, images.File(f[1:], string(b)).With(0o755, 0, 0))
	}
	return images.Layer(entries...), nil
})

// program runs any program with the host's user and environment.
func (h *host) program(name string, args ...string) result {
	h.t.Helper()
	cmd := h.command(append([]string{name}, args...)...)
	cmd.Path, cmd.Args[0] = "/usr/bin/env", "env" // searches the PATH of h.env
	return h.finish(cmd)
}

// useTool puts an installation of tests/setup-tools first in the host's PATH.
func (h *host) useTool(name string) string {
	dir := tools.Dir(h.t, name)
	h.env = append(h.env, "PATH="+dir+"/bin:/usr/bin:/bin:/usr/sbin:/sbin")
	return dir
}

// executable writes a file that everybody can read and execute.
func (h *host) executable(name, content string) string {
	h.t.Helper()
	path := filepath.Join(h.dir, name)
	if err := cmp.Or(os.MkdirAll(filepath.Dir(path), 0o755), os.Chmod(filepath.Dir(path), 0o755)); err != nil {
		h.t.Fatal(err)
	}
	syscall.ForkLock.RLock() // a child that inherits the open file would make it "busy"
	defer syscall.ForkLock.RUnlock()
	if err := cmp.Or(os.WriteFile(path, []byte(content), 0o755), os.Chmod(path, 0o755)); err != nil {
		h.t.Fatal(err)
	}
	return path
}

func (r result) expect(t *testing.T, stdout string) {
	t.Helper()
	if r.code != 0 || r.stdout != stdout {
		t.Errorf("exit code %d, output %q, want %q; %s", r.code, r.stdout, stdout, r.stderr)
	}
}

func (r result) expectFailure(t *testing.T, code int, words ...string) {
	t.Helper()
	if r.code != code || r.stdout != "" {
		t.Errorf("exit code %d, want %d; output %q; %s", r.code, code, r.stdout, r.stderr)
	}
	plainMessage(t, r.stderr, words...)
}

// withEachUser runs test for root and an ordinary user.
func withEachUser(t *testing.T, test func(t *testing.T, h *host)) {
	for _, w := range whoRuns {
		t.Run(w.name, func(t *testing.T) { test(t, newHost(t, w.user)) })
	}
}

const awkward = "$ORIGIN/lib:`id` 'a' \"b\" \\n *"

var awkwardConfig = images.RunConfig{
	Env:        []string{"PATH=/opt/bin:/bin", "TEXT=" + awkward, "QUOTED='q'", "LINES2=a\nb", "EMPTY=", "a.b=c"},
	Entrypoint: []string{"printf", "<%s>"}, Cmd: []string{awkward, ""}, WorkingDir: "/work",
}

func TestAwkwardImageAndCaller(t *testing.T) {
	ref := toolbox(t, "runtimes-agree", awkwardConfig)
	withEachUser(t, func(t *testing.T, h *host) {
		h.muster("run", "--read-only", ref).expect(t, "<"+awkward+"><>")
		env := slices.Insert(slices.Clone(awkwardConfig.Env), 1, "HOME=/h")
		h.muster("run", "-e", "HOME=/h", "--entrypoint", "env", ref).expect(t, strings.Join(env, "\n")+"\n")

		// The caller has open files, a strict umask, no working directory, and blocked and ignored signals.
		input := h.executable("input", "in\n")
		caller := `mkdir ~/gone && cd ~/gone && rmdir ~/gone && umask 077 &&
			exec env --block-signal=USR1,TERM --ignore-signal=HUP,CONT,PIPE,CHLD APPTAINER_BIND=/nowhere "$@" 3<"$0" 6<"$0"`
		h.program("sh", "-c", caller, input, binary, "run", "--entrypoint", "", "-b", input+":/tmp/a,b", "-b", input+":/dev/x", ref,
			"sh", "-c", `echo $0; pwd; umask; cat <&3; cat <&6; cat /tmp/a,b /dev/x; : >/tmp/new >/dev/null; grep -c ^app: /etc/passwd`,
		).expect(t, "sh\n/work\n0022\nin\nin\nin\nin\n1\n")
		h.program("sh", "-c", caller, input, binary, "run", "--entrypoint", "grep", ref, "-E", "^Sig(Blk|Ign)", "/proc/self/status").
			expect(t, "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000001\n") // SIGHUP, as under nohup
		h.muster("run", "-b", "/tmp", "--entrypoint", "grep", ref, "-q", "^muster-run ", "/proc/mounts").
			expectFailure(t, 1) // the host's /tmp, not the tmpfs that covers it during setup
		h.muster("run", "--entrypoint", "sh", ref, "-c", "kill $$").expectFailure(t, 128+15)

		h.muster("run", ref, "caf\xe9").expect(t, "<caf\xe9>")
		h.muster("run", "--entrypoint", "orphan", ref).expectFailure(t, 127, "interpreter")
	})
}

func TestMountsCarryTheConfiguration(t *testing.T) {
	ref := toolbox(t, "mounts-carry", awkwardConfig)
	h := newHost(t, somebody)
	dir, file := h.mount(ref), h.squashfs(ref)
	t.Run("apptainer", func(t *testing.T) {
		a := newHost(t, somebody)
		a.useTool("apptainer")
		lib := a.executable("libhost.so", "host\n")
		for _, root := range []string{dir, file} {
			a.program("apptainer", "run", root).expect(t, "<"+awkward+"><>")
			a.program("apptainer", "run", root, "$x y").expect(t, "<$x y>")
			a.program("apptainer", "exec", "--env", "QUOTED=mine", "--containlibs", lib, root, "sh", "-c",
				`printf '%s|' "$TEXT" "$LINES2" "$QUOTED" "${PATH%%:*}"; cat $LD_LIBRARY_PATH/libhost.so`,
			).expect(t, awkward+"|a\nb|mine|/opt/bin|host\n")
		}
	})
	chRun := func(root string, args ...string) result {
		return h.program("ch-run", append([]string{"--no-passwd", "--env-no-expand", "--set-env", root, "--"}, args...)...)
	}
	unpacked := h.readSquashfs(file)
	for _, root := range []string{dir, unpacked} {
		chRun(root, "sh", "-c", `printf '%s|' "$TEXT" "$QUOTED" "$PATH"`).expect(t, awkward+"|'q'|/opt/bin:/bin|")
	}
	// enroot reads /etc/environment and starts "sh /etc/rc". A directory keeps the image's own files.
	chRun(unpacked, "sh", "/etc/rc").expect(t, "<"+awkward+"><>")
	h.program("grep", "-h", "^PATH\\|^OWN", unpacked+"/etc/environment", dir+"/etc/environment").expect(t, "PATH=/opt/bin:/bin\nOWN=1\n")
	h.muster("run", "--entrypoint", "sh", file, "-c", `pwd; echo $QUOTED`).expect(t, "/work\n'q'\n")

	// The same layers with another configuration, in the same cache.
	other := h.mount(toolbox(t, "mounts-carry-other", images.RunConfig{Env: []string{"PATH=/other"}}))
	h.program("cat", other+"/ch/environment").expect(t, "PATH=/other\n")
	h.program("test", "!", "-e", h.mount(ref, "--raw")+"/ch").expect(t, "")
}

func TestAccountsOutsideFiles(t *testing.T) {
	ref := toolbox(t, "accounts", images.RunConfig{User: "app", Cmd: []string{"sh", "-c", "id -un; id -g"}})
	newHost(t, 0).muster("run", "--entry", ref).expect(t, "app\n4321\n")

	h := newHost(t, 1234567)
	h.muster("run", "--entry", ref).expect(t, "somebody\n1234567\n") // from $USER
	getent := h.executable("bin/getent", "#!/bin/sh\necho ldap-$1:secret:$2:$2::/home/x:/bin/zsh\n")
	h.env = []string{"PATH=" + filepath.Dir(getent) + ":/usr/bin:/bin"}
	own := h.executable("passwd", "root:x:0:0::/:/bin/sh\n")
	if err := os.Chmod(own, 0o666); err != nil {
		t.Fatal(err)
	}
	for _, flag := range []string{"--entry", "--read-only", "--bind=" + own + ":/etc/passwd"} {
		h.muster("run", flag, ref, "sh", "-c", "id -un; id -gn").expect(t, "ldap-passwd\nldap-group\n")
	}
	h.program("cat", own).expect(t, "root:x:0:0::/:/bin/sh\n")
}
