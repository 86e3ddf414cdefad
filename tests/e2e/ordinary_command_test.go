package e2e

import (
	"fmt"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/images"
)

// shellImage pushes an image with two shells and some utilities.
func shellImage(t *testing.T, name string, more ...images.Entry) string {
	var files []string
	for program := range strings.FieldsSeq("sh bash cat chown grep id mkdir mktemp perl rm setsid sleep stty timeout tty") {
		files = append(files, "/bin/"+program)
	}
	entries, err := images.Programs(files...)
	if err != nil {
		t.Fatal(err)
	}
	entries = append(entries, images.Dir("tmp").With(0o1777, 0, 0), images.File("opt/site/old", "old\n"),
		images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\n"), images.File("etc/group", "root:x:0:\n"))
	layer := images.Layer(append(entries, more...)...)
	return made(t, name, images.Image{Config: images.RunConfig{Env: []string{"PATH=/bin"}}, Layers: []images.Blob{layer}})
}

// The output that a dialogue waits for has an expanded variable, so that the echo of the keys does not match.
const (
	echoLoop   = `$RUN sh -c 'echo up$?; while read x; do echo got-$x; done'`
	askForName = `$RUN sh -c 'stty -echo </dev/tty; echo name$? >/dev/tty; read x </dev/tty; stty echo </dev/tty; echo got-$x'`
	awaitStop  = `until jobs | grep -q Stopped; do sleep 0.05; done; echo stopped$?` + "\n"
	// The shell reports a stop as soon as its own child has stopped. An echoLoop below that may still read one key.
	fg = " fg\n"
)

// inScript runs a line in a shell without job control.
func inScript(line string) string {
	return "bash -c '" + strings.ReplaceAll(line, "'", `'\''`) + "'"
}

// dialogues are pairs of keys and the output that must follow.
var dialogues = map[string][]string{
	"suspend": {echoLoop + "\n", "up0", ctrlZ, "Stopped", fg, "done'", "a\n", "got-a", ctrlZ, "Stopped", fg, "done'", "b\n", "got-b"},
	"suspend a script": {
		inScript(echoLoop+"; echo end$?") + "\n", "up0", ctrlZ, "Stopped", fg + "a\n", "got-a", ctrlD, "end0",
	},
	"suspend a pipeline": {
		`$RUN sh -c 'echo up$?; exec sleep 600' | cat` + "\n", "up0", ctrlZ, "Stopped",
		"kill %1; while kill -0 %1; do sleep 0.05; done; echo end$?\n", "end0",
	},
	"an editor suspends itself":          {`$RUN sh -c 'kill -TSTP 0; echo back$?'` + "\n", "Stopped", "fg\n", "back0"},
	"an editor in a script stops itself": {inScript(`$RUN sh -c 'kill -STOP 0'; echo back$?`) + "\n", "Stopped", "fg\n", "back0"},
	"interrupt two containers": {
		`$RUN cat | $RUN bash -c 'read x; sh -c "echo got-$x; exec sleep 600"; :'` + "\na\n", "got-a", ctrlC, shellPrompt,
	},
	"bg": {
		`mkfifo f$$; $RUN sh -c 'echo up$?; read x <&3; exit $x' 3<>f$$` + "\n", "up0", ctrlZ, "Stopped",
		"bg; echo 7 >f$$; wait %1; echo end$?\n", "end7",
	},
	"background":         {`$RUN sh -c 'echo up$?; exit 7' & wait $!; echo end$?` + "\n", "up0", "", "end7"},
	"interrupt":          {echoLoop + "\n", "up0", ctrlC, shellPrompt, "echo end$?\n", "end130"},
	"interrupt a loop":   {"while :; do " + echoLoop + "; done\n", "up0", ctrlC, shellPrompt},
	"interrupt a script": {inScript("while :; do "+echoLoop+"; done") + "\n", "up0", ctrlC, shellPrompt},
	"interrupt children in a pipeline": {
		`$RUN bash -c 'sh -c "echo up$?; exec sleep 600"; :' | cat` + "\n", "up0", ctrlC, shellPrompt,
	},
	"type ahead":           {"$RUN sleep 0.1\necho ahead$?\n", "ahead0"},
	"prompt":               {askForName + " </dev/null >out$$; cat out$$\n", "name0", "a\n", "got-a"},
	"prompt in a pipeline": {": | " + askForName + " | cat\n", "name0", "a\n", "got-a"},
	"a program handles SIGTTOU in a pipeline": { // the ioctls are TCGETS and TCSETS
		`$RUN perl -e '$SIG{TTOU} = sub {}; ioctl STDIN, 0x5401, $m; print ioctl(STDIN, 0x5402, $m) ? "set$?" : $!' | cat` + "\n", "set0",
	},
	"a program ignores SIGTTOU beside a pager": {
		inScript(`$RUN sh -c 'trap "" TTOU; stty echo; while echo; do :; done' | { read x; read y </dev/tty; echo got-$y; }`) + "\na\n", "got-a",
	},
	"prompt in a substitution": {"echo $(" + askForName + ")\n", "name0", "a\n", "got-a"},
	"parallel commands set the modes": {
		`seq 4 | xargs -P4 -n1 $RUN sh -c 'for i in 1 2 3; do stty sane </dev/tty; sleep 0.2; done'; echo end$?` + "\n", "end0",
	},
	"a script reads afterwards": {
		inScript(echoLoop+"; echo end$?; read y; echo then-$y") + "\n", "up0", ctrlD, "end0", "b\n", "then-b",
	},
	"a pager": {`$RUN sh -c 'read x; echo $x; exec sleep 600' | { read x; read y </dev/tty; echo got-$x$y; }` + "\na\nb\n", "got-ab"},
	"a shell with its own jobs": {
		"$RUN sh -c 'PS1=inner$? exec sh -i'; echo end$?\n", "inner0", "sh -c 'echo up$?; exec cat'\n", "up0", ctrlZ, "Stopped",
		"fg\n" + ctrlD + "exit 3\n", "end3",
	},
}

// checkpointAtTimeout returns a line in which timeout ends a wrapper script, whose program then writes a checkpoint.
func checkpointAtTimeout(signal, trap string) string {
	const program = `(trap "trap : TERM HUP; sleep 0.3; echo saved; exit" TERM HUP; echo >&3; while :; do sleep 0.05; done)`
	run := fmt.Sprintf(`timeout -s %s 600 $RUN sh -c '%s %s & wait' 2>/dev/null`, signal, trap, program)
	return inScript(`mkfifo up$$; { ` + run + ` 3>up$$ & read x <up$$; kill -ALRM $!; wait; rm up$$; } | cat`)
}

// sameOutput are lines that print the same under both programs, at a terminal and without one.
var sameOutput = []string{
	`$RUN sh -c 'echo out; echo err >&2; exit 3' 2>err$$; echo "$? [$(cat err$$)]"`,
	`$RUN sh -c 'for fd in 0 1 2; do test -t $fd; echo $?; done; stty size; echo $TERM >>/dev/stderr' 2>&1`,
	`echo in | $RUN sh -c 'cat; test -t 2; echo $?' | cat`,
	`test "$($RUN tty)" = "$(tty)"; echo $?`,
	`seq 3 >in$$; { $RUN sh -c 'read x'; cat; } <in$$`,
	`(ulimit -Sn 777; ulimit -Ss 4000; umask 027; $RUN sh -c 'id -u; id -g; umask; pwd; cat /proc/self/limits')`,
	`$RUN setsid sh -c 'sleep 0.2; echo result; exit 3'; echo $?`,
	`$RUN sh -c 'kill -PIPE $$'; echo $?`,
	`(test() { echo called; }; export -f test; $RUN sh -c 'echo ok')`,
	`f() { echo function; }; $RUN bash -c "$(declare -f f); f"`,
	`$RUN sh -c 'read _ _ _ _ group _ </proc/self/stat; test $group -gt 1; echo $?'`,
	`for i in 1 2 3; do $RUN sh -c 'echo $$'; done | sort -u | wc -l`,
	`$RUN sh -c "grep -qs bash /proc/$$/comm && echo visible || echo hidden"; :`,
	inScript(`trap 'echo signalled' URG; $RUN sh -c 'kill -URG 0'; echo end`),
	`$RUN sh -c 'echo >/opt/site/new && echo written || echo refused' 2>/dev/null`,
	`file=$($RUN mktemp); dirname $file; rm $file`,
}

// TestRunIsAnOrdinaryCommand gives the same lines and keys to "muster exec" and "apptainer exec".
func TestRunIsAnOrdinaryCommand(t *testing.T) {
	t.Parallel()
	h := newHost(t, somebody)
	h.useTool("apptainer")
	ref := shellImage(t, "ordinary")
	h.must("pull", ref, h.dir+"/app.sif")
	muster, apptainer := binary+" -q exec app.sif", "apptainer -s exec --home "+h.dir+" app.sif"
	for name, dialogue := range dialogues {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			t.Run("apptainer", func(t *testing.T) { h.startShell(t, apptainer).converse(dialogue...) })
			t.Run("muster", func(t *testing.T) { h.startShell(t, muster).converse(dialogue...) })
		})
	}
	for where, outputOf := range map[string]func(t *testing.T, run, line string) string{
		"terminal": func(t *testing.T, run, line string) string {
			return strings.ReplaceAll(h.startShell(t, run).output(line), "\r\n", "\n")
		},
		"no terminal": func(_ *testing.T, run, line string) string {
			return h.program("RUN="+run, "setsid", "-w", "bash", "-c", "cd; exec >log 2>&1; "+line).stdout + h.program("cat", h.dir+"/log").stdout
		},
	} {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			for _, line := range sameOutput {
				want := outputOf(t, apptainer, line)
				for _, run := range []string{muster, binary + " -q exec " + ref} {
					if got := outputOf(t, run, line); got != want || want == "" {
						t.Errorf("%s: %s\nmuster    %q\nApptainer %q", run, line, got, want)
					}
				}
			}
			// Apptainer may unmount the image before these children have finished, so there is no comparison.
			for _, line := range []string{
				checkpointAtTimeout("TERM", ""), checkpointAtTimeout("TERM", `trap "exit 143" TERM;`), checkpointAtTimeout("HUP", ""),
				`mkfifo ready$$; $RUN bash -c 'exec > >(echo >&3; read x; read end; sleep 0.3; echo $x); read x <&3; echo saved' 3<>ready$$ | cat`,
			} {
				if got := outputOf(t, muster, line); got != "saved\n" {
					t.Errorf("%s\nprints %q", line, got)
				}
			}
		})
	}
}

// The dialogues that Apptainer passes also hold for the other ways to start a command.
func TestJobControlOnEveryRoute(t *testing.T) {
	t.Parallel()
	ref := shellImage(t, "job-control")
	run := func(flags string) string { return binary + " -q run " + flags + " " + ref }
	second := []string{"background", "interrupt", "suspend a pipeline", "suspend"}
	shared := append([]string{"prompt in a pipeline", "interrupt a script", "type ahead"}, second...)
	for name, c := range map[string]struct {
		user      uint32
		run       string
		dialogues []string
	}{
		"root":         {0, run(""), shared},
		"another user": {0, run("--user 4321"), second},
		"--tty":        {somebody, run("--tty"), []string{"background", "suspend"}},
		"as root":      {somebody, run("--user 0"), shared},
		"--pid":        {somebody, run("--pid"), shared},
		"rank":         {somebody, "env PMI_RANK=0 PMI_SIZE=2 " + run(""), shared},
		"host-exec":    {somebody, binary + " host-exec --shared-dirs model", shared},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, c.user)
			h.executable("model/weights", "weights")
			for _, name := range c.dialogues {
				t.Run(name, func(t *testing.T) { h.startShell(t, c.run).converse(dialogues[name]...) })
			}
		})
	}
}

func TestRunAtATerminal(t *testing.T) {
	t.Parallel()
	h := newHost(t, 0)
	h.env = []string{"IMAGE=" + shellImage(t, "at-a-terminal")}
	for name, dialogue := range map[string][]string{
		"read in the background": {`RUN+=" $IMAGE"; ` + echoLoop + " &\n", "up0", awaitStop, "stopped0", "fg\na\n", "got-a"},
		"detached": {
			`mkfifo go; ($RUN $IMAGE sh -c 'read x <&3; stty sane </dev/tty; echo failed$?' 3<>go &); echo >go` + "\n", "failed1",
		},
		"a script reads after an interactive shell": {
			inScript(`$RUN $IMAGE bash --norc -ic 'echo up$?'; read x; echo got-$x`) + "\n", "up0", "a\n", "got-a",
		},
		"a detached interactive shell": {
			`mkfifo start; ($RUN $IMAGE sh -c 'read x <&3; exec bash -ic "echo result$?"' 3<>start &); echo >start` + "\n", "result0",
		},
		"the caller reads meanwhile": {
			inScript(`mkfifo ready; $RUN $IMAGE sh -c 'echo >&3; exec sleep 600' 3>ready <&0 & read x <ready; read x; kill $!; echo got-$x`) + "\na\n", "got-a",
		},
		"the caller of a wrapper script reads meanwhile": {
			inScript(`mkfifo begun end; ($RUN $IMAGE sh -c 'echo >&3; read x <&4' 3>begun 4<>end; :) <&0 & read x <begun; read x; echo >end; wait; echo got-$x`) +
				"\na\n", "got-a",
		},
		"the caller waits for another child, and then reads": {
			inScript(`mkfifo first; $RUN $IMAGE sh -c 'echo >&3; exec sleep 600' 3>first <&0 & head -1 first; read x; kill $!; echo got-$x`) + "\na\n", "got-a",
		},
		"kill a suspended reader": {
			`RUN+=" $IMAGE"; ` + echoLoop + "\n", "up0", ctrlZ, "Stopped", "kill %1; while kill -0 %1; do sleep 0.05; done; echo end$?\n", "end0",
		},
		"interrupt a program with its own group": {
			`$RUN $IMAGE timeout 600 sh -c 'echo up$?; exec sleep 600'` + "\n", "up0", ctrlC, shellPrompt,
		},
		"nohup": {`nohup $RUN $IMAGE sh -c 'kill -HUP $$; echo alive$?' | cat` + "\n", "alive0"},
		"no shell to return to": {
			`exec $RUN $IMAGE sh -c 'echo up$?; read x; echo got-$x'` + "\n", "up0", ctrlZ, "^Z", "a\n", "got-a",
		},
		"another user has no access": {`$RUN -u 4321 $IMAGE sh -c '(: </dev/tty); echo end$?' | cat` + "\n", "end2"},
		"another user's errors":      {`$RUN -u 4321 $IMAGE sh -c 'echo x >/dev/stderr' 2>err; echo got-$(cat err)` + "\n", "got-x"},
		"a failed exec":              {inScript(`echo >bad; chmod +x bad; $RUN -b bad:/bad $IMAGE /bad; code=$?; read x; echo $x$code`) + "\na\n", "a126"},
	} {
		t.Run(name, func(t *testing.T) { h.startShell(t, binary+" -q run").converse(dialogue...) })
	}
	s := h.startShell(t, binary+" -q run")
	s.converse(`$RUN $IMAGE sh -c 'trap "stty size; exit" WINCH; echo up$?; while :; do sleep 0.05; done'`+"\n", "up0")
	resize(t, s.master, 44, 99)
	s.await("44 99")

	// A hangup reaches the command's children, in the background and in the foreground.
	h.executable("checkpoint", `trap 'echo >/out/$1; exit' HUP; echo $1$?; while :; do sleep 0.05; done`)
	const wrapped = `$RUN -b $HOME:/out $IMAGE sh -c 'trap : HUP; sh /out/checkpoint $0; :' `
	s.converse(wrapped+"back &\n", "back0", wrapped+"fore\n", "fore0")
	s.master.Close()
	eventually(t, "both checkpoints", func() bool { return h.program("ls", h.dir+"/back", h.dir+"/fore").code == 0 })
}

func TestServiceCannotTypeIntoRootsTerminal(t *testing.T) {
	t.Parallel()
	perl, err := images.Programs("/usr/bin/perl")
	if err != nil {
		t.Fatal(err)
	}
	ref := made(t, "typing", images.Image{Layers: []images.Blob{images.Layer(perl...)}})
	s := newHost(t, 0).startShell(t, binary+" -q run "+ref)
	line := fmt.Sprintf(`$RUN /usr/bin/perl -e '$> = 4321; $key = " "; print ioctl(STDIN, %d, $key) ? "typed" : $!'`, unix.TIOCSTI)
	if got := s.output(line); got != "Operation not permitted" {
		t.Errorf("TIOCSTI: %q", got)
	}
}
