package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestRunMentionsDiscardedFiles(t *testing.T) {
	t.Parallel()
	ref := shellImage(t, "discarded")
	const install = "mkdir /opt/site/pkg; echo >/opt/site/pkg/a; echo >/opt/site/b"
	check := func(h *host, flags, script, want string) {
		t.Helper()
		r := h.must(append(strings.Fields("run "+flags), ref, "sh", "-ec", script)...)
		_, note, _ := strings.Cut(r.stderr, "muster: discarded the changes to ")
		got, advice, _ := strings.Cut(note, ";")
		if got != want || (want != "") != strings.HasSuffix(advice, "--bind\n") {
			t.Errorf("%s %s: %q, want %s", flags, script, r.stderr, want)
		}
	}
	for _, w := range append(whoRuns(t), runner{runtime: "crun"}, runner{runtime: "apptainer", user: somebody}) {
		h := newHost(t, w.user)
		h.useTool("apptainer")
		check(h, "--entry --runtime "+w.runtime, install, `2 files in "/opt/site"`)
	}
	h := newHost(t, somebody)
	check(h, "", "rm /opt/site/old", `"/opt/site/old"`)
	check(h, "", install+"; echo >>/etc/passwd", `3 files in "/opt/site", "/etc"`)
	check(h, "-w /tmp/job", "echo >result; echo >../other", `"/tmp/job/result"`)
	check(h, "-w /work -e XDG_CACHE_HOME=/work", "echo >result", `"/work/result"`)
	check(h, "-w /project", "mkdir tmp; echo >tmp/a; echo >uv.lock; echo >.pwd.lock", `2 files in "/project"`)
	check(h, "--quiet", install, "")
	check(h, "--user 0 --bind "+h.newDir()+":/opt/site", install, "")
	check(h, "-e TMPDIR=/spill -e PIP_CACHE_DIR=/wheels",
		"for d in /tmp /var/cache/apt ~/.cache/pip /opt/site/__pycache__ /spill /wheels; do mkdir -p $d; echo >$d/f; done; echo >~/.bash_history", "")
	// The note's reader has left.
	h.program("bash", "-c", `"$@" 2>&1 | grep -qx up; echo $PIPESTATUS`, "bash", binary, "run", ref, "sh", "-c",
		`trap "" PIPE; echo >/lost; while echo up; do sleep 0.05; done`).expect(t, "0\n")
	h.env = []string{"PMI_RANK=0", "PMI_SIZE=2"}
	check(h, "", install, `2 files in "/opt/site"`)
}

func TestEntryHasTemporaryDirectories(t *testing.T) {
	t.Parallel()
	ref, withFiles := shellImage(t, "entry-tmp"), shellImage(t, "entry-own-tmp", images.File("tmp/input", "image\n"))
	for _, user := range []uint32{0, somebody} {
		h, scratch := newHost(t, user), tempDir(t, user)
		for _, c := range []struct{ image, tmpdir, script, want string }{
			{ref, scratch, "mktemp", scratch},
			{ref, "", "mktemp", "/tmp"},
			{ref, scratch + "/missing", "mktemp", "/tmp"},
			{ref, "", "mktemp -p /var/tmp", "/var/tmp"},
			{withFiles, scratch, "grep -q image /tmp/input && mktemp", scratch},
			{ref, "/tmp", "mktemp", "/tmp"},
			{withFiles, "/tmp", "grep -q image /tmp/input && mktemp -p /var/tmp", "/var/tmp"},
		} {
			h.env = []string{"TMPDIR=" + c.tmpdir}
			file := strings.TrimSpace(h.must("run", "--entry", c.image, "sh", "-c", c.script).stdout)
			err := os.Remove(file)
			if err != nil || !strings.HasPrefix(file, c.want+"/tmp.") {
				t.Errorf("user %d, %+v: %s, %v", user, c, file, err)
			}
		}
		h.env = []string{"TMPDIR=" + scratch}
		for _, bind := range []string{"tmpfs:/tmp", h.newDir() + ":" + filepath.Dir(scratch), scratch + ":" + scratch + ":ro"} {
			h.must("run", "--entry", "--bind", bind, ref, "sh", "-ec", "file=$(mktemp); rm $file")
		}
	}
}

func TestUserAppearsAsRoot(t *testing.T) {
	t.Parallel()
	ref, h := shellImage(t, "as-root"), newHost(t, somebody)
	secret := tempDir(t, 0) + "/secret"
	if err := os.WriteFile(secret, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, runtime := range userRuntimes(t) {
		h.muster("run", "--runtime", runtime, "--entry", "--user", "root", "--bind", secret+":/secret", ref, "sh", "-ec",
			`echo $(id -u):$(id -g) $(id -un) $HOME; echo >~/$0; chown 12:34 ~/$0; test -O /opt/site/old; cat /secret || echo denied`, runtime,
		).expect(t, "0:0 root /root\ndenied\n")
		h.program("stat", "-c", "%u", h.dir+"/"+runtime).expect(t, "65534\n")
	}
	h.env = []string{"PMI_RANK=0", "PMI_SIZE=2"}
	h.muster("run", "--user", "0", ref, "id", "-u").expectFailure(t, 125, "--no-rank")
	h.muster("run", "--user", "0", "--no-rank", ref, "id", "-u").expect(t, "0\n")
}

func TestDefaultRuntime(t *testing.T) {
	t.Parallel()
	ref := shellImage(t, "default-runtime")
	for user, want := range map[uint32]string{0: "0 777\n", somebody: "65534 777\n", 3000000000: "3000000000 777\n"} {
		newHost(t, user).program("sh", "-c", `ulimit -Sn 777; exec "$@"`, "sh", binary, "run", ref, "sh", "-c",
			`echo $(id -u; ulimit -Sn); ! test -w /proc/sys/kernel/hostname`).expect(t, want)
	}
	// Without runc and crun, root can set the kernel's parameters.
	const hideRuntimes = `for p in {/usr/local,/usr}/{s,}bin/{runc,crun}; do test -e $p && mount --bind /dev/null $p; done; exec "$@"`
	newHost(t, 0).program("unshare", "--mount", "bash", "-c", hideRuntimes, "bash", binary, "run", ref, "sh", "-c",
		"test -w /proc/sys/kernel/hostname && echo writable").expect(t, "writable\n")
}
