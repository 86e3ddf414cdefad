package step

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/jobhooks"
)

// A plugin reads the step hook's output. See enterStep for its lines.
type plugin struct{ Out io.Writer }

// tellTaskSetup tells the plug-in what spec asks of it, apart from setting variables.
func (p plugin) tellTaskSetup(spec runtime.Spec) {
	if dir := cmp.Or(spec.Command.Dir, spec.Root.Workdir); dir != "" {
		p.tell("cwd", dir)
	}
	if spec.Root.RemapRoot {
		p.tell("fakeroot", "")
	}
	for _, path := range spec.Tasks.Uses {
		p.tell("uses", path)
	}
	for _, name := range spec.Tasks.Unset {
		p.tell("unset", name)
	}
	for _, pair := range spec.Tasks.Copy {
		p.tell("copy", pair)
	}
}

// ErrReported is returned by a hook that has already reported its failure to the plug-in.
var ErrReported = errors.New("already reported")

// RefuseStep tells a plug-in why its step hook cannot run. Plug-ins do not read the hook's standard error.
func RefuseStep(plugin io.Writer, cause error) {
	node, _ := os.Hostname()
	fmt.Fprint(plugin, directive("fail", fmt.Sprintf("muster's settings on node %s are invalid (%s); ask the administrator to correct them",
		node, jobhooks.Printable(cause.Error(), 700))))
}

func directive(kind, text string) string {
	return kind + " " + strings.NewReplacer("\n", " ", "\x00", "").Replace(text) + "\n"
}

func (p plugin) tell(kind, text string) { fmt.Fprint(p.Out, directive(kind, text)) }

// tellCancelled keeps a step's tasks from starting. Sending only "fail" would not stop a step that has no container.
func (p plugin) tellCancelled(reason string) {
	p.tell("cancelled", "")
	p.tell("fail", reason)
}

// say has the plug-in print a message in the job's output.
func (p plugin) say(format string, args ...any) {
	p.tell("say", jobhooks.Printable(fmt.Sprintf(format, args...), 300))
}

// watch calls abandon when the process that reads the step hook's answer stops doing so, as the shell of a
// cancelled Flux job and the plug-in of a cancelled Slurm step do. The epilog may follow, and nothing would release a later attempt.
func (p plugin) watch(ctx context.Context, abandon context.CancelCauseFunc) {
	out, ok := p.Out.(*os.File)
	if !ok {
		return
	}
	signal.Notify(make(chan os.Signal, 1), unix.SIGPIPE) // a step that no epilog follows must live to release its image
	fds := []unix.PollFd{{Fd: int32(out.Fd())}}
	for ctx.Err() == nil {
		if n, _ := unix.Poll(fds, 1000); n > 0 { // a pipe without a reader; no other event was asked for
			abandon(errAbandoned)
		}
	}
}
