package e2e

import (
	"strings"
	"testing"
)

func TestSave(t *testing.T) {
	t.Parallel()
	h := newJobHost(t, "save")
	const show = `show() { $MUSTER run --entrypoint= ./$1 sh -c 'echo $(cat /added /app/params) $MODE $PWD'; }; cd $(mktemp -d -p .)
	`
	for name, c := range map[string]struct{ script, want string }{
		"from a registry, a SIF and itself": {
			`
			for image in $IMAGE ~/app.sif; do $MUSTER exec --save env.sqsh $image sh -c 'echo one >/added'; $MUSTER exec ./env.sqsh cat /added; done
			$MUSTER run --save env.sqsh --entrypoint= $IMAGE sh -c 'echo two >/added'
			$MUSTER exec --save env.sqsh ./env.sqsh sh -c 'echo three >>/added'; show env.sqsh; ls -A`,
			"one\none\ntwo three image image /app\nenv.sqsh",
		},
		"as root of a user namespace": {
			`
			(umask 027; $MUSTER exec --user 0 --save env.sqsh $IMAGE sh -c 'id -u >/added'); show env.sqsh; stat -c %a env.sqsh`,
			"0 image image /app\n640",
		},
		"a failed command keeps the file": {
			`
			$MUSTER exec --save env.sqsh $IMAGE sh -c 'echo good >/added'
			$MUSTER exec --save env.sqsh $IMAGE sh -c 'echo half >/added; exit 3' 2>said || echo $?
			grep -c env.sqsh.failed said; show env.sqsh; show env.sqsh.failed`,
			"3\n1\ngood image image /app\nhalf image image /app",
		},
		"a cancelled command is saved": {
			`
			mkfifo ready; $MUSTER exec --save env.sqsh $IMAGE sh -c 'echo cancelled >/added; echo >ready; while :; do :; done' 2>said &
			cat ready >/dev/null; kill $!; wait $! || echo $?; grep -c 'is saved as' said; show env.sqsh`,
			"143\n1\ncancelled image image /app",
		},
		"an interrupted writer replaces nothing": {
			`
			$MUSTER exec --save env.sqsh $IMAGE sh -c 'echo good >/added'
			mkfifo ready; set -m; $MUSTER exec --save env.sqsh $IMAGE sh -c '(echo half >/added; echo >ready; while :; do :; done) &' 2>said &
			cat ready >/dev/null; kill -TERM -$!; wait $! || echo failed; show env.sqsh; show env.sqsh.failed`,
			"failed\ngood image image /app\nhalf image image /app",
		},
		"a hangup under nohup is no interruption": {
			`
			: >env.sqsh; mkfifo ready go; nohup $MUSTER exec --save env.sqsh $IMAGE sh -c 'echo >ready; cat go >/added' 2>said &
			cat ready >/dev/null; kill -HUP $!; echo kept >go; wait $!; show env.sqsh`,
			"kept image image /app",
		},
		"a writer in the background is waited for": {
			`
			$MUSTER exec --save env.sqsh $IMAGE bash -c '(until [ $SECONDS -ge 2 ]; do :; done; echo late >/added) &'; show env.sqsh`,
			"late image image /app",
		},
		"a daemon goes on": {
			`
			mkfifo go done; $MUSTER exec --save env.sqsh $IMAGE sh -c 'echo early >/added; (cat go; echo late >done) >/dev/null 2>&1 & exit 1' 2>said || :
			grep -c 'left processes' said; show env.sqsh; echo >go; cat done`,
			"1\nearly image image /app\nlate",
		},
		"a killed save leaves nothing to the next": {
			`
			$MUSTER exec --save env.sqsh $IMAGE sh -c 'truncate -s 100G /slow; (while :; do :; done) & exit 1' 2>said &
			until ls .muster-save-*/partial >/dev/null 2>&1; do kill -0 $!; sleep 0.05; done
			kill $!; until grep -q 'not saved unless' said; do kill -0 $!; sleep 0.05; done; kill -9 $!; wait $! || echo $?
			$MUSTER exec --save env.sqsh $IMAGE sh -c :; ls -A`,
			"137\nenv.sqsh\nsaid",
		},
		"an impossible path is refused first": {`
			$MUSTER exec --save missing/env.sqsh $IMAGE sh -c 'echo ran' 2>/dev/null || echo $?`, "125"},
	} {
		t.Run(name, func(t *testing.T) {
			r := h.program("bash", "-ec", "cd; "+show+c.script)
			if r.code != 0 || strings.TrimSpace(r.stdout) != c.want {
				t.Errorf("%+v, want %q", r, c.want)
			}
		})
	}
}

// A package may add an account.
func TestRootSavesTheImagesAccounts(t *testing.T) {
	t.Parallel()
	h := newHost(t, 0)
	h.env = newJobHost(t, "save-accounts").env
	r := h.program("bash", "-ec", `cd; $MUSTER exec --save env.sqsh $IMAGE sh -c 'echo svc:x:9: >>/etc/group'
		$MUSTER run --entrypoint= ./env.sqsh cat /etc/group`)
	if r.stdout != "root:x:0:\nsvc:x:9:\n" {
		t.Errorf("%+v", r)
	}
}
