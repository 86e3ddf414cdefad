package container

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// checkSave refuses a request whose container could not be saved, before the command does its work.
func (p *plan) checkSave() (err error) {
	if p.Save == "" {
		return nil
	}
	if p.rank {
		return input.Errorf("--save needs a single task, because each has a container of its own")
	}
	p.Save, err = hostpath.Abs(p.Save)
	if err == nil {
		err = save.CheckPath(p.Save)
	}
	if err != nil {
		return input.Errorf("--save: %v", err)
	}
	if err := save.CheckProgram(); err != nil {
		return fmt.Errorf("--save needs squashfs-tools: %w", err)
	}
	return nil
}

// save writes a container whose command has exited. terminated has any signal that has asked the command to end. Only Ctrl-C interrupts
// the saving: a scheduler sends SIGTERM at a job's time limit, and the command's work would be lost.
func (p *plan) save(c container, code int, terminated <-chan os.Signal) error {
	final := c.session.FinalRoot()
	hasFailed := code != 0 || len(terminated) > 0 || final.Holder != 0
	ctx, cancel := context.WithTimeout(context.Background(), save.Timeout)
	defer cancel()
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt)
	defer stop()
	dir, err := scratch.New(filepath.Dir(p.Save), ".muster-save")
	if err != nil {
		return err
	}
	defer dir.Remove()
	partial := dir.Name() + "/partial"
	if final.Holder != 0 {
		fmt.Fprintln(os.Stderr, "muster: the command has left processes running; end them first, because what they write to the image is not saved")
	}
	written := make(chan error)
	go func() {
		written <- save.Container{
			Root: final.Root, Image: fmt.Sprintf("/proc/self/fd/%d", final.Image.Fd()), Config: c.config,
			Umask: fs.FileMode(p.run.Umask), Holder: final.Holder,
		}.Write(ctx, partial, p.Save)
	}()
	var notice string
	select {
	case err = <-written:
	case <-terminated: // SIGKILL may follow, after which nothing can be printed
		fmt.Fprintln(os.Stderr, "muster: cancelled; the container is not saved unless a later line says so")
		notice, err = "the container is saved as "+p.Save, <-written
	}
	switch {
	case err != nil:
		return cmp.Or(context.Cause(ctx), err)
	case hasFailed:
		notice, err = save.KeepFailed(partial, p.Save, p.Save)
	default:
		err = os.Rename(partial, p.Save)
	}
	if err == nil && notice != "" {
		fmt.Fprintln(os.Stderr, "muster:", notice)
	}
	return err
}
