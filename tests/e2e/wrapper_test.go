package e2e

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

var coreutils struct {
	once sync.Once
	ref  string
}

// coreutilsImage has a few of this machine's programs, and a configuration with characters that shells interpret.
func coreutilsImage(t *testing.T) string {
	coreutils.once.Do(func() {
		programs, err := images.Programs("/bin/dash", "/bin/bash", "/bin/cat", "/bin/ls", "/bin/echo", "/bin/sleep", "/usr/bin/env",
			"/usr/bin/id", "/usr/bin/sort", "/usr/bin/stat", "/bin/grep")
		if err != nil {
			t.Fatal(err)
		}
		coreutils.ref = made(t, "coreutils", images.Image{
			Config: images.RunConfig{
				Env:        []string{"PATH=/opt/tool:/usr/bin:/bin", "TOOL=it's  * \"y\"", "LD_LIBRARY_PATH=/opt/lib"},
				Entrypoint: []string{"/bin/echo", "entry $HOME"}, Cmd: []string{"default  *"}, WorkingDir: "/opt",
				Labels: map[string]string{"org.example.version": "7"},
			},
			Layers: []images.Blob{
				images.Layer(append(programs, images.Symlink("bin/sh", "dash"), images.File("opt/removed", "old"),
					images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\n"), images.File("etc/group", "root:x:0:\n"))...),
				images.Layer(images.Whiteout("opt/removed"), images.File("opt/data", "in the image\n").With(0o640, 7, 7),
					images.Hardlink("opt/link", "opt/data"), images.File("opt/zeros", strings.Repeat("\x00", 300<<10)+"end")),
			},
		})
	})
	return coreutils.ref
}

// An apptainerUser is an ordinary user on a host with Apptainer.
type apptainerUser struct{ *host }

func newApptainerUser(t *testing.T) apptainerUser {
	h := newHost(t, somebody)
	h.useTool("apptainer")
	h.env = append(h.env, "MUSTER="+binary, "IMAGE=docker://"+coreutilsImage(t), "APPTAINER_NOHTTPS=1", "APPTAINER_HOME="+h.dir,
		"APPTAINER_CONFIGDIR="+h.dir+"/.apptainer", "APPTAINER_CACHEDIR="+h.dir+"/.apptainer", "XDG_DATA_HOME=", "XDG_CONFIG_HOME=")
	return apptainerUser{h}
}

const activate = `eval "$("$MUSTER" activate)"; export MUSTER_APPTAINER=verbose` + "\n"

// bash runs a script in dir.
func (u apptainerUser) bash(dir, script string) result {
	cmd := u.command()
	cmd.Path, cmd.Args, cmd.Dir = "/bin/bash", []string{"bash", "-c", script}, dir
	cmd.Env = cmd.Env[len(os.Environ()):] // only the host's own
	return u.finish(cmd)
}

// mustBash runs a script that has to succeed, in a new directory.
func (u apptainerUser) mustBash(script string) result {
	u.t.Helper()
	r := u.bash(tempDir(u.t, u.user), script)
	if r.code != 0 {
		u.t.Fatalf("exit code %d:\n%s\n%s%s", r.code, script, r.stdout, r.stderr)
	}
	return r
}

func accelerated(r result) bool {
	return regexp.MustCompile(` is (mounted on|written to|cached as) `).MatchString(r.stderr)
}

// progress matches the lines about fetching and converting an image, and those of the wrapper.
var progress = regexp.MustCompile(`(?m)^(INFO:|muster:|Copying |Getting |Writing |20\d\d/|\[=|\r).*\n?`)

// outcome is all that a script has done in its directory. Image files are compared by running them.
func outcome(t *testing.T, dir string, r result) string {
	text := fmt.Sprintf("exit code %d\nstdout:\n%s\nstderr:\n%s\nfiles:\n", r.code, r.stdout, progress.ReplaceAllString(r.stderr, ""))
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if strings.HasPrefix(string(content), "#!/usr/bin/env run-singularity") {
			content = []byte("a SIF")
		}
		text += fmt.Sprintf("%s: %q\n", path, content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return strings.ReplaceAll(text, dir, "$PWD")
}

const (
	showEnv   = `env | sort | grep -Ev '^(_|MUSTER_APPTAINER|MODULES_SITECONFIG|LMOD_PACKAGE_PATH|__LMOD_Priority_PATH|IMAGE_ARG|(APPTAINER|SINGULARITY)_(CONTAINER|NAME|CACHEDIR))='`
	showFiles = `sh -c 'stat -c "%n %A %u %s" /opt/* /bin/sh /singularity; cat /opt/link; grep -c end /opt/zeros'`
)

// mounted are the command lines that muster speeds up. Each starts with a verb or flag from users' scripts.
var mounted = []string{
	`singularity exec $IMAGE cat /opt/data`,
	`apptainer exec $IMAGE ` + showFiles,
	`singularity exec $IMAGE ` + showEnv,
	`singularity exec --cleanenv $IMAGE ` + showEnv,
	`TOOL=host SINGULARITYENV_A=1 APPTAINERENV_PREPEND_PATH=/first singularity exec --env B=2,LD_LIBRARY_PATH=/mine $IMAGE ` + showEnv,
	`echo C=3 >vars; singularity exec -e --env-file vars $IMAGE ` + showEnv,
	`singularity run $IMAGE`,
	`singularity run $IMAGE 'a  $TOOL' '*' --bind`,
	`singularity run --no-eval $IMAGE 'a  $TOOL' '"'`,
	`echo 'echo $TOOL; exit 3' | singularity shell $IMAGE`,
	`singularity exec $IMAGE ls -A /`,
	`singularity exec $IMAGE sh -c 'echo out; echo err >&2; echo file >made; exit 42'`,
	`singularity exec $IMAGE sh -c 'kill -TERM $$'; echo $?`,
	`singularity exec $IMAGE no-such-program`,
	`echo input | singularity exec $IMAGE sh -c 'cat; cat <&7' 7<<<inherited`,
	`mkfifo up; singularity exec $IMAGE sh -c 'trap "echo got; exit 5" USR1; echo >up; while :; do sleep 0.1; done' & read <up; kill -USR1 $!; wait $!`,
	`mkdir in; echo x >in/f; singularity exec --bind in:/data:ro -B $PWD:/new/place $IMAGE sh -c 'cat /data/f >/new/place/g; echo >/data/h'`,
	`echo y >f; APPTAINER_BIND=$PWD:/data singularity exec $IMAGE cat /data/f`,
	`singularity exec --nv $IMAGE sh -c 'echo $LD_LIBRARY_PATH'`,
	`mkdir h; singularity exec --home $PWD/h:/home/me --pwd /opt $IMAGE sh -c 'pwd; echo z >~/f'`,
	`unset APPTAINER_HOME; singularity exec --no-home --pid $IMAGE sh -c 'ls $HOME; echo $PPID'`,
	`singularity exec --writable-tmpfs $IMAGE sh -c 'echo new >/opt/new; cat /opt/new'`,
	`singularity exec $IMAGE sh -c 'echo >/opt/new'`,
	`mkdir o; singularity exec --overlay o $IMAGE sh -c 'echo kept >/opt/new'; singularity exec -o o $IMAGE cat /opt/new`,
	`singularity exec --contain $IMAGE ls -A /tmp /var/tmp`,
	`singularity exec --containall --no-mount hostfs $IMAGE id`,
	`singularity --quiet run --contain --ipc --cleanenv --no-eval --userns --mount=type=bind,source=$PWD,target=/X --pwd /X --net --network none $IMAGE x`,
	`singularity exec --compat --hostname box $IMAGE cat /proc/sys/kernel/hostname`,
	`env - PATH="$PATH" $(env | grep -E '^(MUSTER_|APPTAINER_)') SINGULARITYENV_X=1 singularity exec --pid -B $PWD $IMAGE bash -c 'echo $X'`,
	`n=i$$; singularity instance start $IMAGE $n && sleep 0.5 && singularity exec instance://$n ` + showFiles + `; singularity instance stop $n`,
	`for i in 1 2 3; do singularity exec $IMAGE cat /opt/data & done; wait`,
	`singularity pull $IMAGE && MUSTER_APPTAINER=off singularity exec coreutils_latest.sif ` + showFiles,
	`singularity pull --name a.img.pulling.1 $IMAGE && mv a.img.pulling.1 a.img && singularity exec a.img ` + showEnv,
	`mkdir d; echo old >d/a.sif; singularity pull --force --dir d a.sif $IMAGE && d/a.sif 'a  $TOOL'`,
	`singularity build a.sif $IMAGE && singularity inspect --labels a.sif | grep example && singularity test a.sif >/dev/null`,
}

// converted are the command lines for which muster cannot mount the image.
var converted = []string{
	`singularity exec --fakeroot $IMAGE id -u`,
	`singularity exec --writable $IMAGE true 2>&1 | grep ^muster: >&2; exit $PIPESTATUS`,
	`set -o pipefail; singularity test $IMAGE | grep -ci "no test"`, // in other words
	`MUSTER_STORE_DIR=/proc/none singularity exec $IMAGE sh -c 'echo once >>runs'`,
	`MUSTER_STORE_DIR=/proc/none singularity pull a.sif $IMAGE`,
}

// passedThrough are the command lines that the real program gets unchanged.
var passedThrough = []string{
	`singularity --version; apptainer version`,
	`singularity exec --no-such-flag $IMAGE true`,
	`singularity exec missing.sif true`,
	`found=$(command -v apptainer); env PATH=/none $found --version`,
	`singularity exec ${IMAGE%/*}/missing:1 true`,
	`echo old >a.sif; singularity pull a.sif $IMAGE`,
	`singularity instance list no-such`,
	`MUSTER_APPTAINER=off singularity exec $IMAGE cat /opt/data`,
	`MUSTER_APPTAINER=off singularity pull a.sif $IMAGE; singularity exec a.sif sh -c 'echo $APPTAINER_CONTAINER'`,
}

// TestWrapperMatchesApptainer runs each command line with and without muster.
func TestWrapperMatchesApptainer(t *testing.T) {
	user := newApptainerUser(t)
	user.mustBash(`singularity exec $IMAGE echo`) // fills Apptainer's cache
	compare := func(line string, want string) func(*testing.T) {
		return func(t *testing.T) {
			t.Parallel()
			h := *user.host
			h.t = t
			u, plainDir, dir := apptainerUser{&h}, tempDir(t, somebody), tempDir(t, somebody)
			empty := "APPTAINER_CACHEDIR=" + filepath.Join(h.dir, t.Name()) + "; "
			plain, wrapped := u.bash(plainDir, "\n"+line), u.bash(dir, empty+activate+line)
			if a, b := outcome(t, plainDir, plain), outcome(t, dir, wrapped); a != b {
				t.Errorf("%s\n--- Apptainer alone\n%s\n--- with muster\n%s", line, a, b)
			}
			if accelerated(wrapped) != (want != "") || !regexp.MustCompile(want).MatchString(wrapped.stderr) {
				t.Errorf("%s\nthe wrapper said: %s", line, wrapped.stderr)
			}
		}
	}
	for i, line := range mounted {
		t.Run(fmt.Sprint("mounted/", i), compare(line, "is mounted on|is written to"))
	}
	for i, line := range converted {
		t.Run(fmt.Sprint("converted/", i), compare(line, "is cached as"))
	}
	for i, line := range passedThrough {
		t.Run(fmt.Sprint("passed/", i), compare(line, ""))
	}
}

func TestWrapperSurvivesModuleLoad(t *testing.T) {
	u := newApptainerUser(t)
	modules := tempDir(t, 0)
	text := "#%Module\nprepend-path PATH " + tools.Dir(t, "apptainer") + "/bin\n"
	if err := os.WriteFile(modules+"/singularity", []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	for name, init := range map[string]string{
		"Lmod": tools.Dir(t, "lmod") + "/lmod/lmod/init/bash", "Environment Modules": tools.Dir(t, "modules") + "/init/bash",
	} {
		// The job script defines "module" again, as a login shell does.
		setUp := fmt.Sprintf("set -e; PATH=/usr/bin:/bin; source %s; module use %s; mkdir own; module use $PWD/own\n", init, modules)
		job := fmt.Sprintf(`bash -ec 'source %s; %%s; env singularity exec $IMAGE cat /opt/data'`, init)
		for _, script := range []string{
			activate + activate + fmt.Sprintf(job, "module purge; module load singularity"),
			`"$MUSTER" activate --modulefile --dir links >own/muster; export MUSTER_APPTAINER=verbose; module load muster` + "\n" +
				fmt.Sprintf(job, "module load singularity"),
		} {
			if r := u.mustBash(setUp + script); r.stdout != "in the image\n" || !accelerated(r) {
				t.Errorf("%s: %s\n%s%s", name, script, r.stdout, r.stderr)
			}
		}
	}
}

func TestWorkflowEnginesUseWrapper(t *testing.T) {
	for engine, script := range map[string]string{
		"snakemake": `cat >Snakefile <<END
rule copy:
    output: "result"
    container: "$IMAGE"
    shell: "cat /opt/data >{output}"
END
snakemake --use-singularity --cores 1 >&2; cat result`,
		"cwltool": `PATH=$PATH:` + tools.Dir(t, "cwltool") + `/bin
cat >tool.cwl <<END
cwlVersion: v1.2
class: CommandLineTool
requirements: {DockerRequirement: {dockerPull: "${IMAGE#docker://}"}}
baseCommand: [from, cwl]
inputs: []
stdout: result
outputs: {result: stdout}
END
cwltool --singularity --tmpdir-prefix $PWD/t --tmp-outdir-prefix $PWD/o tool.cwl >&2; grep -q 'entry.* from cwl' result; echo 'in the image'`,
	} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			u := newApptainerUser(t)
			r := u.mustBash("set -e; export TMPDIR=$PWD\n" + activate + script)
			converted, _ := filepath.Glob(u.dir + "/.apptainer/cache/blob/index.json") // muster writes none
			if r.stdout != "in the image\n" || len(converted) > 0 {
				t.Errorf("Apptainer has fetched %q: %s%s", converted, r.stdout, r.stderr)
			}
		})
	}
}

func TestWrapperStartsLazilyAndSharesMount(t *testing.T) {
	u, proxy := newApptainerUser(t), front(t)
	ref := through(proxy, big(t, 1))
	u.env = append(u.env, "APPTAINER_CACHEDIR=/proc/none") // or a conversion follows
	r := u.mustBash(activate + "singularity exec docker://" + ref + " /bin/say || true")
	if sent := proxy.Bytes(blobs(bigLayer(1).Digest)); r.stdout != "not root\n" || sent > bigFiles*bigFileSize/2 {
		t.Errorf("%q after %d bytes of the large layer: %s", r.stdout, sent, r.stderr)
	}

	// The first task is killed while the second one still needs the mount.
	proxy.ResetLog()
	r = u.mustBash(activate + "IMAGE=docker://" + through(proxy, coreutilsImage(t)) + `; mkfifo up up2 go; export PMI_RANK=0
		singularity exec $IMAGE sh -c 'echo >up; exec sleep 600' & first=$!; read <up
		singularity exec $IMAGE sh -c 'echo >up2; read x <go; cat /opt/data' & read <up2
		kill -KILL $first; wait $first; echo >go; wait $!`)
	const tasks, mounts = 2, 1 // each asks for the tag once
	if n := proxy.Count(registry.Match{Kind: registry.Manifest, Ref: "latest"}); r.stdout != "in the image\n" || n != tasks+mounts {
		t.Errorf("%q after %d requests for the tag: %s", r.stdout, n, r.stderr)
	}
}

// TestPulledSIFEqualsImage has the kernel mount what muster pull has written.
func TestPulledSIFEqualsImage(t *testing.T) {
	h, ref := newHost(t, 0), image(t, "torture")
	sif, tree, kernel := h.dir+"/a.sif", h.dir+"/tree", tempDir(t, 0)
	h.must("pull", ref, sif)
	if r := h.muster("pull", ref, sif); r.code != 2 {
		t.Errorf("an existing file: exit code %d: %s", r.code, r.stderr)
	}
	h.must("mount", "--raw", "--squashfs", ref, tree)
	defer h.must("umount", tree)
	const list = `find . \( -name .singularity.d -o -path ./etc/hosts -o -path ./etc/resolv.conf -o -lname ".singularity.d/*" \) -prune -o ` +
		`! -type d -printf '%p %M %U %G %s %n %Ts %l\n' -type f -size -64M -exec md5sum {} + | sort`
	out, err := h.sh(fmt.Sprintf(`set -e; show() { unshare -m sh -ec 'mount -t squashfs -o ro,loop,offset=$2 $1 %[1]s; cd %[1]s; eval "$0"' "$LIST" $1 $2; }
		LIST=$(cat <<'END'
%[2]s
END
)
		show %[3]s $(grep -abom1 hsqs %[3]s | head -1 | cut -d: -f1) >%[5]s/got; show %[4]s/image.sqsh 0 >%[5]s/want
		diff -a %[5]s/want %[5]s/got; wc -l <%[5]s/got`, kernel, list, sif, tree, h.dir))
	var lines int
	if _, scanErr := fmt.Sscan(out, &lines); err != nil || scanErr != nil || lines < 100 {
		t.Errorf("%v: %.4000s", err, out)
	}
}

func TestPullRefusesUnconfirmedTag(t *testing.T) {
	h, proxy := newHost(t, somebody), front(t)
	ref := through(proxy, coreutilsImage(t))
	h.must("pull", ref, h.dir+"/a.sif")
	if err := proxy.Down(); err != nil {
		t.Fatal(err)
	}
	r := h.muster("--origin-resolve-patience=100ms", "pull", ref, h.dir+"/b.sif")
	if files, _ := filepath.Glob(h.dir + "/*b.sif*"); r.code == 0 || len(files) > 0 {
		t.Errorf("exit code %d, files %q: %s", r.code, files, r.stderr)
	}
}
