// Package container implements muster run: it validates the request, mounts the image and runs the command in it.
//
// The image is served by another process, which is this program with the same command line. Under a parallel launcher, the first rank
// on a node starts it for all of them. Package runtime describes the processes.
package container

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/lazyfs"
)

// A container is a session whose image is mounted.
type container struct {
	session *runtime.Session
	config  origin.Config
	close   func() (mountInfo, error)
}

// Run runs the request and returns the command's exit code. A rank, or a job of an interactive shell, dies of the signal that
// killed its command.
func Run(ctx context.Context, r Request) (int, error) {
	if launcher, ok := launch.ServerOf(os.Args[0]); ok {
		return 0, serveRanks(r, launcher)
	}
	if IsServer() {
		return 0, serveStandalone(r)
	}
	p, err := newPlan(r, jobenv.Original())
	if err != nil {
		return 0, err
	}
	if err := r.Shared.Enter(ctx, p.checkCovering); err != nil {
		return 0, err
	}
	for _, text := range p.warnings {
		fmt.Fprintln(os.Stderr, "muster:", text)
	}
	create := p.createStandalone
	if p.rank {
		create = p.createRank
	}
	began := time.Now()
	c, err := create(ctx)
	if err != nil {
		return 0, err
	}
	ready := time.Since(began)

	signals := make(chan os.Signal, 16)
	runtime.Notify(signals)
	terminated := make(chan os.Signal, 1)
	if p.Save != "" {
		runtime.NotifyEnd(terminated)
	}
	code := 0
	spec, err := p.spec(c.config)
	if err == nil {
		code, err = c.session.RunSpec(ctx, spec, signals, func() { r.HandOver(signals) })
	}
	if err == nil && p.Save != "" {
		err = p.save(c, code, terminated)
		if err != nil && code != 0 { // the command's exit code says more
			fmt.Fprintln(os.Stderr, "muster: the container was not saved:", err)
			err = nil
		} else if err != nil {
			err = fmt.Errorf("the container was not saved: %w", err)
		}
	}
	info, closeErr := c.close()
	err = cmp.Or(closeErr, err) // a failed server explains the rest
	if r.Report != "" {
		result := report{info.Summary, info.Stats, ready.Seconds(), time.Since(began).Seconds(), code}
		err = errors.Join(err, result.write(r.Report))
	}
	diesOfSignal := p.rank || c.session.ShellExpectsSignal()
	if diesOfSignal && err == nil {
		c.session.RaiseSignal()
	}
	return code, r.named(err)
}

// named adds the image's name to an error.
func (r Request) named(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", r.Image, err)
}

// A report is what --report writes.
type report struct {
	image.Summary
	Server lazyfs.Stats `json:"server"`
	Ready  float64      `json:"ready_seconds"` // until the image was mounted
	Took   float64      `json:"total_seconds"`
	Exit   int          `json:"exit"`
}

func (r report) write(file string) error {
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(file, append(b, '\n'), 0o644)
}
