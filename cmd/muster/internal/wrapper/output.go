package wrapper

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
	"github.com/muster-hpc/muster/internal/hostpath"
)

const outputPrefix = ".muster-pull"

// An output is a file that appears whole or not at all. Until then it is in a scratch beside its target, so the next pull
// into that directory removes what a killed one has left. O_TMPFILE would not do: NFS, for one, lacks it.
type output struct {
	*os.File
	target  string
	scratch scratch.Dir
}

func createOutput(target string, mode fs.FileMode) (output, error) {
	s, err := scratch.New(filepath.Dir(target), outputPrefix)
	if err != nil {
		return output{}, err
	}
	f, err := os.OpenFile(filepath.Join(s.Name(), "partial"), os.O_RDWR|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		s.Remove()
		return output{}, err
	}
	return output{f, target, s}, nil
}

func (o output) commit() error {
	if err := o.Close(); err != nil {
		return err
	}
	return os.Rename(o.Name(), o.target)
}

// ErrTargetAppeared says that another process has written a different file to the target of WriteSIF meanwhile.
var ErrTargetAppeared = errors.New("was created by another process during the pull")

// commitNewSIF is commit for a target that did not exist. An equal image may have appeared there, because the tasks of a
// job array may all pull it.
func (o output) commitNewSIF() error {
	if err := o.Close(); err != nil {
		return err
	}
	err := hostpath.RenameNew(o.Name(), o.target)
	if !errors.Is(err, fs.ErrExist) {
		return err
	}
	if apptainer.SameRoot(o.Name(), o.target) {
		return nil
	}
	return fmt.Errorf("%s %w", o.target, ErrTargetAppeared)
}

// cleanUp removes the scratch, and so the file unless it was committed.
func (o output) cleanUp() {
	_ = o.Close()
	o.scratch.Remove()
}

// removePartial deletes a failed conversion's file. If that is an output, its scratch goes too, since the wrapper may have been killed.
func removePartial(file string) {
	if dir := filepath.Dir(file); strings.HasPrefix(filepath.Base(dir), outputPrefix) {
		file = dir
	}
	_ = os.RemoveAll(file)
}

// WriteSIF writes an image that was opened with SIFOptions to a file, which appears whole or not at all.
func WriteSIF(ctx context.Context, img *image.Image, file string, replace bool) error {
	to, err := createOutput(file, pulledMode)
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		err = failed.Err // without the temporary name
	}
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	defer to.cleanUp()
	if err := apptainer.WriteSIFTo(ctx, img, to.File); err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	if err := to.Sync(); err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	if replace {
		return to.commit()
	}
	return to.commitNewSIF()
}

// replaceFile writes an output without waiting for the disk, like the real program.
func replaceFile(file string, mode fs.FileMode, write func(*os.File) error) error {
	to, err := createOutput(file, mode)
	if err != nil {
		return err
	}
	defer to.cleanUp()
	defer removeOnSignal(to.scratch.Name())()
	if err := write(to.File); err != nil {
		return err
	}
	return to.commit()
}

// removeOnSignal deletes a directory before a signal ends this process, until stop is called.
func removeOnSignal(dir string) (stop func()) {
	signals := make(chan os.Signal, 1)
	for _, s := range []os.Signal{unix.SIGINT, unix.SIGTERM, unix.SIGHUP} {
		if !signal.Ignored(s) {
			signal.Notify(signals, s)
		}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		if s, ok := <-signals; ok {
			_ = os.RemoveAll(dir)
			os.Exit(128 + int(s.(unix.Signal)))
		}
	}()
	return func() {
		signal.Stop(signals)
		close(signals)
		<-done
	}
}
