package e2e

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestExecHasTemporaryDirectories(t *testing.T) {
	t.Parallel()
	ref := shellImage(t, "entry-tmp")
	for _, user := range []uint32{0, somebody} {
		h, scratch := newHost(t, user), tempDir(t, user)
		for _, c := range []struct{ tmpdir, script, want string }{
			{scratch, "mktemp", scratch}, {"", "mktemp", "/tmp"}, {"", "mktemp -p /var/tmp", "/var/tmp"},
		} {
			h.env = []string{"TMPDIR=" + c.tmpdir}
			file := strings.TrimSpace(h.must("exec", ref, "sh", "-c", c.script).stdout)
			err := os.Remove(file)
			if err != nil || !strings.HasPrefix(file, c.want+"/tmp.") {
				t.Errorf("user %d, %+v: %s, %v", user, c, file, err)
			}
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
	h.muster("run", "--entry", "--user", "root", "--bind", secret+":/secret", ref, "sh", "-ec",
		`echo $(id -u):$(id -g) $(id -un) $HOME; echo >~/$0; chown 12:34 ~/$0; test -O /opt/site/old; cat /secret || echo denied`, "file",
	).expect(t, "0:0 root /root\ndenied\n")
	h.program("stat", "-c", "%u", h.dir+"/file").expect(t, "65534\n")

	// On a node that is itself a container, no new /proc can be mounted.
	const lockProc = `mount --bind -o ro /proc/sys /proc/sys; exec setpriv --reuid 65534 --regid 65534 --clear-groups env "$@"`
	inContainer := func(flags ...string) result {
		return newHost(t, 0).program("unshare", slices.Concat([]string{"--mount", "sh", "-ec", lockProc, "sh"},
			[]string{"HOME=" + h.dir, "MUSTER_STORE_DIR=" + h.store, binary, "run"}, flags, []string{ref, "id", "-u"})...)
	}
	inContainer("--user", "0").expect(t, "0\n")
	inContainer("--pid").expectFailure(t, 125, "/proc", "read-only")

	h.env = []string{"PMI_RANK=0", "PMI_SIZE=2"}
	h.muster("run", "--user", "0", ref, "id", "-u").expectFailure(t, 125, "--no-rank")
	h.muster("run", "--user", "0", "--no-rank", ref, "id", "-u").expect(t, "0\n")
}

func TestRuntimesMeanTheSame(t *testing.T) {
	t.Parallel()
	ref := shellImage(t, "default-runtime")
	for user, runtimes := range map[uint32][]string{0: {"", "builtin", "runc", "crun"}, somebody: {"bwrap", "ch-run", "apptainer", "runc"}, 3000000000: {""}} {
		h := newHost(t, user)
		for _, runtime := range runtimes {
			h.program("sh", "-c", `ulimit -Sn 777; PATH=/nowhere exec "$@"`, "sh", binary, "run", "--runtime", runtime, ref, "sh", "-c",
				`echo $(id -u; ulimit -Sn); ! test -w /proc/sys/kernel/hostname`).expect(t, fmt.Sprintln(user, 777))
		}
	}
}
