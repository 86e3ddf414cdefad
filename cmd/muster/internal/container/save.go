package container

import (
	"context"
	"fmt"
	"io/fs"
	"os"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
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

// save writes a container whose command has exited. Signals do not interrupt it, because the command's work would be lost.
func (p *plan) save(c container, code int, isCancelled bool) error {
	if isCancelled { // SIGKILL may follow, after which nothing can be printed
		fmt.Fprintln(os.Stderr, "muster: saving the container; it was not saved unless a later line says so")
	}
	ctx, cancel := context.WithTimeout(context.Background(), save.Timeout)
	defer cancel()
	final, partial := c.session.FinalRoot(), save.Partial(p.Save)
	defer os.Remove(partial)
	err := save.Container{
		Root: final.Root, Image: fmt.Sprintf("/proc/self/fd/%d", final.Image.Fd()), Config: c.config,
		Umask: fs.FileMode(p.run.Umask), Holder: final.Holder,
	}.Write(ctx, partial, p.Save)
	if err != nil {
		return err
	}
	if code == 0 && !isCancelled {
		return os.Rename(partial, p.Save)
	}
	notice, err := save.KeepFailed(partial, p.Save, p.Save)
	if err == nil {
		fmt.Fprintln(os.Stderr, "muster:", notice)
	}
	return err
}
