package hooks

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/cmd/muster/internal/jobopts"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// FluxProlog mounts and judges. Only a node that cannot mount anything fails: Flux drains it for every other exit than 0.
func (r *Runner) FluxProlog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.logf("%v", err)
		return nil
	}
	// Whose epilog would not know what there is to release, leaves it to the job's shells to bring the image and take it away: a Flux of a user's own.
	if os.MkdirAll(r.JobsDir, 0o711) != nil || unix.Access(r.JobsDir, unix.W_OK) != nil {
		return nil
	}
	var s flux.Spec
	if err := askFlux(ctx, &s, "job", "info", j.ID, "jobspec"); err != nil {
		r.logf("job %s: %v: its shell looks for an image by itself", j.ID, err)
		return nil
	}
	ask, wrong := s.Ask()
	if wrong == nil {
		wrong = flux.Want(&j, ask, parsesAsReference)
	}
	if errors.Is(wrong, jobhooks.ErrNoImage) {
		return nil
	}
	var res flux.Resources
	var rank int
	err = errors.Join(askFlux(ctx, &res, "job", "info", j.ID, "R"), askFlux(ctx, &rank, "getattr", "rank"))
	if err == nil {
		err = flux.Place(&j, res, rank)
	}
	if err != nil { // the agent knows this host, and the job's shells know the others
		r.logf("job %s: %v", j.ID, err)
	}
	who, _ := accountOf(ctx, j.UID)
	j.User, j.GID = who.name, who.gid
	v, message := r.mountFor(ctx, j, wrong, r.PrologTimeout)
	run, fail := flux.Tell(j, v, message)
	if run != nil {
		// An exception on the job ends its prologs, this one too: the command that raises it must not be cut off.
		if _, err := fluxCommand(context.WithoutCancel(ctx), run...); err != nil {
			r.logf("%v", err)
		}
	}
	if fail != 0 {
		return withCode(fail, errors.New(message))
	}
	return nil
}

// FluxEpilog releases, and never fails: that would cost the node its place for something that housekeeping, or the agent, puts right.
func (r *Runner) FluxEpilog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.logf("%v", err)
		return nil
	}
	r.releaseJob(ctx, j)
	return nil
}

// FluxHousekeeping runs after the job is off the record, on a node that no job has. It never fails either.
func (r *Runner) FluxHousekeeping(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.logf("%v", err)
		return nil
	}
	if _, err := os.Stat(r.recordPath(j.Stage())); err == nil { // the epilog was killed, or there is none
		r.releaseJob(ctx, j)
	} else {
		r.removeRecord(j.Stage()) // what a prolog was writing when it was killed
	}
	if os.Geteuid() != 0 { // a Flux of a user's own, on a node whose store is root's
		return nil
	}
	if err := r.Cache.Trim(); err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
	return nil
}

// maxShell bounds what a shell may say of itself: jobspecs carry scripts and files.
const maxShell = 256 << 20

// FluxStep is enterStep for Flux's shell plug-in, which passes on in one line what the shell knows. A job that is an instance of its own stays on
// the host: the last line is "host" then, and the variables before it tell the shells within.
func (r *Runner) FluxStep(ctx context.Context) error {
	line, err := bufio.NewReader(io.LimitReader(os.Stdin, maxShell)).ReadBytes('\n')
	if err != nil {
		return r.enterStep(ctx, step{}, fmt.Errorf("%w: what the shell says of itself: %w", jobhooks.ErrEnvironment, err))
	}
	shell, err := flux.ParseShell(line)
	if err != nil {
		return r.enterStep(ctx, step{}, err)
	}
	s := step{Dir: shell.Spec.Attributes.System.Cwd, Environ: append(os.Environ(), "HOME="+shell.Env("HOME"))}
	var ask flux.Ask
	s.Job, ask, err = shell.Wants(os.Getenv, parsesAsReference)
	s.UID, s.GID = uint32(os.Geteuid()), uint32(os.Getegid())
	if errors.Is(err, jobhooks.ErrNoImage) {
		r.tellPlugin("host", "no image")
		return nil
	}
	if _, missing := os.Stat(r.recordPath(s.Stage())); missing != nil && !shell.Spec.Instance() { // no prolog has run here, so no epilog will
		s.Release = true
		if inner := shell.Job.String(); s.ID != inner { // others within the same instance have theirs
			s.ID += "." + inner
		}
	}
	s.Env = []string{flux.VarJob + "=" + s.Stage()}
	if err == nil && shell.Spec.Instance() {
		if n, err := readRecord(r.recordPath(s.Stage()) + userSuffix); err == nil && n.Rootfs != "" {
			s.Env = append(s.Env, "MUSTER_ROOTFS="+n.Rootfs)
		}
		for _, e := range append(s.Env, flux.VarImage+"="+ask.Image, flux.VarBind+"="+ask.Bind, flux.VarReady+"="+ask.Ready) {
			r.tellPlugin("env", e)
		}
		r.tellPlugin("host", "an instance")
		return nil
	}
	// Tasks talk to their broker, and have their temporary directory there.
	if socket, ok := strings.CutPrefix(os.Getenv("FLUX_URI"), "local://"); ok {
		s.HostPaths = append(s.HostPaths, filepath.Dir(socket))
	}
	if err == nil && ask.Bind != "" {
		s.Options, err = jobopts.Parse([]jobopts.Setting{{Name: "muster.bind", Value: ask.Bind}}, s.Dir)
	}
	return r.enterStep(ctx, s, err)
}

// fluxTimeout bounds one command to Flux.
const fluxTimeout = 20 * time.Second

// askFlux reads an answer of Flux's, which is JSON.
func askFlux(ctx context.Context, into any, args ...string) error {
	out, err := fluxCommand(ctx, args...)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(out, into); err != nil {
		return fmt.Errorf("flux %s: %w", strings.Join(args, " "), err)
	}
	return nil
}

// fluxCommand runs a client of Flux's. The hooks' scripts have put it on PATH.
func fluxCommand(ctx context.Context, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, fluxTimeout)
	defer cancel()
	path, err := exec.LookPath("flux")
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.Dir = "/"
	cmd.WaitDelay = time.Second
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("flux %s: %w: %s", strings.Join(args[:min(2, len(args))], " "), err, jobhooks.Printable(said.String(), 300))
	}
	return out, nil
}
