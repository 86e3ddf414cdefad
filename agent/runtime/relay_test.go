package runtime

import (
	"os"
	"os/exec"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestSignalIsNotRepeated(t *testing.T) {
	for name, c := range map[string]struct {
		toStage   map[os.Signal]time.Duration // how long ago
		ownGroup  bool
		forwarded bool
	}{
		"kill":                              {forwarded: true},
		"kill after another signal":         {toStage: map[os.Signal]time.Duration{syscall.SIGUSR1: 0}, forwarded: true},
		"kill long after a group's":         {toStage: map[os.Signal]time.Duration{syscall.SIGTERM: time.Minute}, forwarded: true},
		"the whole group":                   {toStage: map[os.Signal]time.Duration{syscall.SIGTERM: 0}},
		"a group that the command has left": {toStage: map[os.Signal]time.Duration{syscall.SIGTERM: 0}, ownGroup: true, forwarded: true},
	} {
		command := exec.Command("sleep", "600")
		command.SysProcAttr = &syscall.SysProcAttr{Setpgid: c.ownGroup}
		if err := command.Start(); err != nil {
			t.Fatal(err)
		}
		synctest.Test(t, func(*testing.T) {
			r := relay{command: command.Process.Pid, received: map[os.Signal]time.Time{}}
			for sig, ago := range c.toStage {
				r.received[sig] = time.Now().Add(-ago)
			}
			r.forward(syscall.SIGTERM)
			time.Sleep(time.Second)
		})
		command.Process.Signal(syscall.SIGPROF) // a pending SIGTERM has the lower number, and wins
		command.Wait()
		if got := command.ProcessState.Sys().(syscall.WaitStatus).Signal(); (got == syscall.SIGTERM) != c.forwarded {
			t.Errorf("%s: the command died of %v", name, got)
		}
	}
}
