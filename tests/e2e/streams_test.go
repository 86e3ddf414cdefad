package e2e

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestRedirectedFilesKeepTheirOwners(t *testing.T) {
	t.Parallel()
	ref := toolbox(t, "redirected", images.RunConfig{Env: []string{"PATH=/bin"}, User: "app"})
	h := newHost(t, 0)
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
			"one file in order", `{ echo 0; "$@" 'i=0; while [ $i -lt 900 ]; do echo $((i+=1)); echo $((i+=1)) >>/dev/stderr; done'; echo 901; } >>log 2>&1
			seq 0 901 | cmp - log && echo same`, "same\n",
		},
		{
			"all output and the exit code", `seq 500000 >in; "$@" 'cat; exit 7' <in >out || echo $?; cmp in out`,
			"7\n",
		},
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
		{"a failed write", `: >closed; "$@" 'echo lost' 1<closed 2>err || echo failed`, "failed\n"},
		{
			"the files themselves", `umask 022; : >real; "$@" 'test -f /dev/stdout; echo xxxx; printf ab 1<>/dev/stdout' >real; cat real; stat -c %u:%a real`,
			"abxx\n0:644\n",
		},
		{"a large input", `truncate -s 65M large; "$@" 'cat /dev/stdin' <large | wc -c`, "68157440\n"},
		{"input stays read-only", `echo in >in; "$@" 'echo changed >/dev/stdin' <in 2>err || cat in`, "in\n"},
		{
			"a named pipe as input", `mkfifo named; echo in | { exec 3<>named; cat >&3; "$@" 'grep -m 1 . /dev/stdin' <named; }; stat -c %u:%a named`,
			"in\n0:600\n",
		},
		{"a command that cannot start", `"$1" run --entrypoint /missing "$4" >unused 2>err || stat -c %u:%a unused`, "0:600\n"},
		{
			"the first of two runs ends", `mkfifo -m 666 up1 up2 go1 go2; wait='echo >&3; read -r line <&4; echo $0 >>/dev/stdout'
			"$@" "$wait" first >>shared 3>up1 4<>go1 & first=$!; read -r line <up1
			"$@" "$wait" second >>shared 3>up2 4<>go2 & read -r line <up2
			stat -c %u shared; chmod u+x shared; echo >go1; wait $first; echo >go2; wait $!; cat shared; ls -l shared | cut -c 1-11`,
			"0\nfirst\nsecond\n-rwx------ \n",
		},
		{
			"a terminal as input", `mkfifo keys
			script -qec "stat -Lc %u:%a /dev/stdin >before; $* 'test -t 3 3</dev/stdin && echo opened' >out; stat -Lc %u:%a /dev/stdin >after" /dev/null <>keys
			cmp before after; cat out`, "opened\n",
		},
		{
			"muster is killed", `mkfifo -m 666 alive; "$@" 'echo >&3; sleep 600' >killed 3>alive &
			{ read -r line; kill -KILL $!; cat; } <alive; stat -c %u:%a killed`, "0:600\n",
		},
		{
			"a terminal", `mkfifo keyboard
			script -qec "$* 'test -t 2; echo err >/dev/stderr' >out; stat -Lc %u /dev/stderr; $* 'echo own >/dev/stdout'" /dev/null <>keyboard`,
			"err\r\n0\r\nown\r\n",
		},
	}
	h := newHost(t, 0)
	for _, c := range cases {
		r := h.program("sh", "-ec", "cd; umask 077; "+c.script, "sh", binary, "--quiet", "run", ref)
		if r.code != 0 || r.stdout != c.want {
			t.Errorf("%s: %+v, want %q", c.name, r, c.want)
		}
	}
}
