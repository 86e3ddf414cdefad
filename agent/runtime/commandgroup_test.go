package runtime

import (
	"os"
	"os/exec"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestTerminationIsNotRepeated(t *testing.T) {
	for name, c := range map[string]struct {
		toStage   map[os.Signal]time.Duration // how long ago
		forwarded bool
	}{
		"kill":                      {nil, true},
		"pkill -f muster":           {map[os.Signal]time.Duration{syscall.SIGTERM: 0}, true},
		"pkill after a suspension":  {map[os.Signal]time.Duration{syscall.SIGTERM: 0, syscall.SIGCONT: time.Minute}, true},
		"scancel":                   {map[os.Signal]time.Duration{syscall.SIGTERM: 0, syscall.SIGCONT: 0}, false},
		"kill some time after that": {map[os.Signal]time.Duration{syscall.SIGTERM: time.Minute, syscall.SIGCONT: time.Minute}, true},
	} {
		command := exec.Command("sleep", "600")
		if err := command.Start(); err != nil {
			t.Fatal(err)
		}
		synctest.Test(t, func(t *testing.T) {
			g := newCommandGroup(command.Process.Pid, true) // which installs no signal handlers
			g.atTerminal = false
			for sig, ago := range c.toStage {
				g.toStage[sig] = time.Now().Add(-ago)
			}
			g.forward(syscall.SIGTERM)
			time.Sleep(time.Second)
		})
		command.Process.Signal(syscall.SIGPROF) // a pending SIGTERM has the lower number, and wins
		command.Wait()
		if got := command.ProcessState.Sys().(syscall.WaitStatus).Signal(); (got == syscall.SIGTERM) != c.forwarded {
			t.Errorf("%s: the command died of %v", name, got)
		}
	}
}
