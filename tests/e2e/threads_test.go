package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

// TestFewThreadsOnLargeNodes lets GOMAXPROCS stand for a login node with 128 cores. The processes that only wait must not
// have threads for them.
func TestFewThreadsOnLargeNodes(t *testing.T) {
	t.Parallel()
	const most = 20 // a garbage collection on all cores starts 32
	ref := toolbox(t, "threads", images.RunConfig{Env: []string{"PATH=/bin"}})
	for name, command := range map[string]string{
		"run":     `exec "$MUSTER" run "$REF" sh -c "$PAUSE"`,
		"rank":    `PMI_RANK=0 PMI_SIZE=2 exec "$MUSTER" run "$REF" sh -c "$PAUSE"`,
		"mount":   `"$MUSTER" mount "$REF" m >/dev/null; sh -c "$PAUSE"; "$MUSTER" umount m`,
		"wrapper": activate + `exec apptainer exec "docker://$REF" sh -c "$PAUSE"`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u := newApptainerUser(t)
			u.env = append(u.env, "GOMAXPROCS=128", "REF="+ref, "PAUSE=echo up; read line")
			cmd := u.command()
			cmd.Path, cmd.Args, cmd.Dir = "/bin/bash", []string{"bash", "-ec", command}, u.dir
			var out, errs locked
			cmd.Stdout, cmd.Stderr = &out, &errs
			input, err := cmd.StdinPipe()
			noError(t, err)
			noError(t, cmd.Start())
			defer func() {
				fmt.Fprintln(input)
				if err := cmd.Wait(); err != nil {
					t.Errorf("%v: %s", err, errs.String())
				}
			}()
			eventually(t, "the command starts", func() bool { return out.String() != "" })
			var large []string
			for _, pid := range processesWith(u.store) {
				// Apptainer is a Go program too, and a conversion is meant to use all cores.
				if line := commandLine(pid); strings.Contains(line, "convert-sif") || strings.HasPrefix(line, "Apptainer") {
					continue
				}
				if tasks, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid)); len(tasks) > most {
					large = append(large, fmt.Sprintf("%.40s: %d", commandLine(pid), len(tasks)))
				}
			}
			if len(large) > 1 {
				t.Errorf("more processes than the image's server have many threads: %q", large)
			}
		})
	}
}
