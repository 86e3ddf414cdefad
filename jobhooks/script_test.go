package jobhooks

import (
	"strings"
	"testing"
)

var scripts = map[Reach][]string{
	Absent: {"echo export A=1", "# exec GUARD", "echo exec GUARD", "cat <<E\nexec GUARD\nE", "G=GUARD", "[ -x GUARD ]"},
	Unreachable: {
		"exit 0\nexec GUARD", "exit\nGUARD", "exit $?\nGUARD", "exec /site/other\nexec GUARD", "{ exit 0; }\nGUARD",
		"if [ $A ]; then exit 0; else exit 1; fi\nGUARD", "case $A in a) exit;; *) exit 0;; esac\nGUARD",
		"main() { echo; exit 0; }\nmain \"$@\"\nexec GUARD", "unused() { exec GUARD; }", "if false; then GUARD; fi",
		"true && exit 0\nGUARD", "G=GUARD; exit 0; [ -x $G ] && exec $G",
	},
	Conditional: {
		"[ -z \"$CUDA\" ] && exit 0\nexec GUARD", "if [ $SLURM_PROCID != 0 ]; then exit; fi\nGUARD", "[ $A ] && exec GUARD",
		"case $PARTITION in gpu) exec GUARD;; esac", "for a in 1; do exit 0; done; GUARD",
	},
	Reached: {
		"exec GUARD", "echo export A=1\r\nexec 'GUARD'", "exec 2>/dev/null\nGUARD || exit\nexit 0", "(exit 0)\nGUARD",
		"mkdir /x || exit 1\nexec GUARD", "[ -x GUARD ] && exec GUARD", "G=GUARD\n[ -x $G ] || exit 0\nexec \"$G\"",
		"if [ -x GUARD ]; then exec GUARD; fi", "f() { exit 0; }\nGUARD", "f() { f; }\ng() { GUARD; }\nf; g", "out=$(GUARD)",
		"for f in /etc/slurm/prolog.d/*; do \"$f\"; done", "#!/usr/bin/python3\nos.execv('GUARD', [])",
	},
}

func TestReachesHook(t *testing.T) {
	for want, all := range scripts {
		for _, script := range all {
			if got := ReachesHook([]byte(strings.ReplaceAll(script, "GUARD", "/usr/lib/muster/slurm/task-prolog"))); got != want {
				t.Errorf("%q: got %d, want %d", script, got, want)
			}
		}
	}
}

func FuzzReachesHook(f *testing.F) {
	for _, all := range scripts {
		for _, script := range all {
			f.Add(strings.ReplaceAll(script, "GUARD", "muster"))
		}
	}
	f.Fuzz(func(t *testing.T, script string) {
		if got := ReachesHook([]byte(script)); got != Absent && !musterHook.MatchString(script) {
			t.Errorf("%q: got %d", script, got)
		}
		if got := ReachesHook([]byte("exit 0\n" + script)); got == Conditional {
			t.Errorf("%q is reached after an exit", script)
		}
	})
}
