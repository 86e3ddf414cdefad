package wrapper

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

// An exitStatus is how a call ends for which the real program has already run.
type exitStatus int

func (s exitStatus) Error() string { return fmt.Sprint("exit code ", int(s)) }

// clean does muster's part of "cache clean". Without --force the real program asks first, so it runs first.
func (c *call) clean(ctx context.Context, args []string) error {
	if err := cmp.Or(c.readSite(ctx), c.loadConfig()); err != nil {
		return err
	}
	cache := c.openCache()
	if cmdline.CleansWithoutAsking(args) {
		c.cleanOwnFiles(cache)
		return nil
	}
	wasCleaned, err := cache.WatchCleaning()
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, c.program, args...)
	cmd.Args[0], cmd.Env, cmd.SysProcAttr = c.name, c.env, &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	runtime.LockOSThread() // the signal comes when the starting thread exits
	defer runtime.UnlockOSThread()
	err = cmd.Run()
	confirmed := wasCleaned()
	if confirmed {
		c.cleanOwnFiles(cache)
	}
	switch {
	case cmd.ProcessState == nil:
		return err
	case confirmed && cmd.ProcessState.ExitCode() > 0: // a conversion was still writing
		return c.execReal(append(args, "--force"))
	}
	return exitStatus(cmd.ProcessState.ExitCode())
}

func (c *call) cleanOwnFiles(cache apptainer.Cache) {
	if cache != "" {
		cache.StopConversions()
	}
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return
	}
	defer st.Close()
	images, _ := st.Images()
	for _, im := range images {
		dropLayers(st, im.Key)
	}
}
