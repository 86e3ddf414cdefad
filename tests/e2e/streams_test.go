package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestRedirectedFilesKeepTheirOwners(t *testing.T) {
	t.Parallel()
	ref := toolbox(t, "redirected", images.RunConfig{Env: []string{"PATH=/bin"}, User: "app"})
	for _, runtime := range []string{"runc", "crun", "builtin"} {
		t.Run(runtime, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, 0)
			h.env = []string{"MUSTER_RUN_RUNTIME=" + runtime}
			// The second run is root's, on the files of another user, as under sudo.
			h.program("sh", "-ec", `cd; umask 077; echo private >input; : >theirs; chown 77 theirs
				"$@" "$0" sh -c 'cat; id -u >&2' <input >output 2>errors
				"$@" --user root "$0" id -u >>theirs
				"$@" --bind "$HOME/store:/closed" --workdir /closed "$0" sh -c 'pwd >/dev/stdout' | cat
				cat output errors theirs`, ref, binary, "--quiet", "run",
			).expect(t, "/closed\nprivate\n4321\n0\n")
			for name, want := range map[string]uint32{"input": 0, "output": 0, "errors": 0, "theirs": 77} {
				var st syscall.Stat_t
				if err := syscall.Stat(filepath.Join(h.dir, name), &st); err != nil || st.Uid != want {
					t.Errorf("%s belongs to %d, want %d: %v", name, st.Uid, want, err)
				}
			}
		})
	}
}

// Root runs an image that has a USER, on streams that only root may open.
func TestImageUserOpensRootsStreams(t *testing.T) {
	t.Parallel()
	ref := toolbox(t, "reopened", images.RunConfig{Env: []string{"PATH=/bin"}, User: "app", Entrypoint: []string{"sh", "-ec"}})
	cases := []struct{ name, script, want string }{
		{
			"files", `echo in >in; "$@" 'cat /dev/stdin >/dev/stdout; echo err >/dev/stderr' <in >out 2>err; cat out err; stat -c %u:%a in out err`,
			"in\nerr\n0:600\n0:600\n0:600\n",
		},
		{
			"pipes", `echo in | { "$@" 'cat /dev/stdin >/dev/stdout; echo err >/dev/stderr' 2>&1; stat -Lc %u /dev/stdin /dev/stdout; } | cat`,
			"in\nerr\n0\n0\n",
		},
		{
			"one file in order", `{ echo 0; "$@" 'i=0; while [ $i -lt 900 ]; do echo $((i+=1)); echo $((i+=1)) >/dev/stderr; done'; echo 901; } >log 2>&1
			seq 0 901 | cmp - log && echo same`, "same\n",
		},
		{
			"all output and the exit code", `seq 500000 >in; "$@" 'sleep 600 & cat; exit 7' <in >out || echo $?; cmp in out`,
			"7\n",
		},
		{"a process that goes on writing", `mkfifo fifo; cat fifo >/dev/null & "$@" 'cat /dev/zero & sleep 0.1' >fifo; echo $?; wait`, "0\n"},
		{
			"unread input", `seq 4 >in; { read -r skipped; "$@" 'grep -m 1 .'; echo then; cat; } <in; seq 2 | { "$@" :; cat; }`,
			"2\nthen\n3\n4\n1\n2\n",
		},
		{
			"the caller reads meanwhile", `seq 3 >in; mkfifo -m 666 go; exec <in 4<&0
			"$@" 'echo started; read -r line <&3' 3<>go | { read -r started; read -r line <&4; echo >go; }; cat`,
			"2\n3\n",
		},
		{"the reader leaves", `mkfifo left; head -c 1 left >/dev/null & "$@" 'exec cat /dev/zero' >left || echo $?`, "141\n"},
		{
			"a failed write", `: >closed; "$@" 'echo lost' 1<closed 2>err || echo failed; grep -c "standard streams" err`,
			"failed\n1\n",
		},
		{
			"a terminal", `mkfifo keyboard
			script -qec "$* 'test -t 2; echo err >/dev/stderr' >out; stat -Lc %u /dev/stderr; $* 'echo own >/dev/stdout'" /dev/null <>keyboard`,
			"err\r\n0\r\nown\r\n",
		},
	}
	for _, runtime := range []string{"runc", "crun", "builtin"} {
		t.Run(runtime, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, 0)
			h.env = []string{"MUSTER_RUN_RUNTIME=" + runtime}
			for _, c := range cases {
				r := h.program("sh", "-ec", "cd; umask 077; "+c.script, "sh", binary, "--quiet", "run", ref)
				if r.code != 0 || r.stdout != c.want {
					t.Errorf("%s: %+v, want %q", c.name, r, c.want)
				}
			}
		})
	}
}

func TestReplacedRuntimePrintsNothing(t *testing.T) {
	t.Parallel()
	ref := toolbox(t, "replaced-runtime", images.RunConfig{Env: []string{"PATH=/bin"}})
	for user, runtimes := range map[uint32][]string{0: {"runc", "crun"}, somebody: {"bwrap", "ch-run", "apptainer", "runc"}} {
		h := newHost(t, user)
		var dir string
		for _, name := range runtimes {
			dir = filepath.Dir(h.executable("broken/"+name, "#!/bin/sh\nread -r line; echo usage; echo 'FATAL: broken' >&2; exit 3\n"))
		}
		h.env = []string{"PATH=" + dir + ":" + os.Getenv("PATH")}
		cmd := h.command("--quiet", "run", ref, "sh", "-c", "cat; echo own >&2")
		cmd.Stdin = strings.NewReader("input\n")
		if r := h.finish(cmd); r != (result{stdout: "input\n", stderr: "own\n"}) {
			t.Errorf("user %d: %+v", user, r)
		}
		h.muster("run", "--runtime", runtimes[0], ref, "id").expectFailure(t, 125, "code 3", "FATAL: broken")
	}
}
