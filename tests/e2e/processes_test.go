package e2e

import (
	"strings"
	"testing"
)

// forEachKindOfProcesses runs test for each way in which a container gets its process IDs and its image server. script runs shell
// lines in which "$@" is a shell in a container, which shares the working directory.
func forEachKindOfProcesses(t *testing.T, test func(t *testing.T, h *host, script func(lines string) result)) {
	ref := shellImage(t, "processes")
	for name, c := range map[string]struct {
		user       uint32
		env, flags string
	}{
		"root": {user: 0}, "user": {user: somebody}, "--pid": {user: somebody, flags: "--pid"},
		"rank": {user: somebody, env: "PMI_RANK=0 PMI_SIZE=2"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, c.user)
			h.env = strings.Fields(c.env)
			test(t, h, func(lines string) result {
				return h.program("setsid", "-w", "bash", "-c", `cd; set -- "$0" -q run `+c.flags+` -b $PWD -w $PWD $1 sh -c; `+lines, binary, ref)
			})
		})
	}
}

func TestChildrenOutliveTheCommand(t *testing.T) {
	t.Parallel()
	forEachKindOfProcesses(t, func(t *testing.T, h *host, script func(string) result) {
		// muster exits, and releases both pipes, before the child reads a file of the image for the first time.
		r := script(`mkfifo go result
			code=$("$@" '(read x <go; cat /opt/site/old >result) >/dev/null 2>&1 3>&- & exit 7' 2>&1 3>&1; echo $?)
			echo $code; echo >go; cat result`)
		if r != (result{stdout: "7\nold\n"}) {
			t.Errorf("%+v", r)
		}
		h.clean("a child")
	})
}

func TestKillingMusterEndsTheContainer(t *testing.T) {
	t.Parallel()
	forEachKindOfProcesses(t, func(t *testing.T, h *host, script func(string) result) {
		// cat exits when no process has the pipe any more.
		script(`mkfifo alive; "$@" 'setsid sleep 600 & echo; sleep 600' >alive & { read x; kill -KILL $!; cat; } <alive; wait $!; echo $?`).
			expect(t, "137\n")
		h.clean("SIGKILL")
	})
}

func TestSignalsArriveOnce(t *testing.T) {
	t.Parallel()
	forEachKindOfProcesses(t, func(t *testing.T, h *host, script func(string) result) {
		// The first signal is for the group. A copy of it would be forwarded before the second, which is for muster alone.
		script(`mkfifo said; trap : USR1
			"$@" 'trap "echo group" USR1; trap "echo alone; exit" USR2; echo; while :; do sleep 0.05; done' >said &
			exec <said; read x; kill -USR1 0; read x; echo $x; kill -USR2 $!; cat; wait`).expect(t, "group\nalone\n")
	})
}
