package hooks

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/jobopts"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// FluxProlog mounts the job's image, or fails the job. It returns an error, for which Flux drains the node, only if the
// node cannot mount any image.
func (r *Runner) FluxProlog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.logf("%v", err)
		return nil
	}
	// Without a record the epilog would release nothing, so in a user's own instance the job shells do the work.
	if os.MkdirAll(r.Hooks.Jobs, 0o711) != nil || unix.Access(r.Hooks.Jobs, unix.W_OK) != nil {
		return nil
	}
	var spec flux.Spec
	if err := askFlux(ctx, &spec, "job", "info", j.ID, "jobspec"); err != nil {
		r.logf("job %s: %v: leaving the image to its shell", j.ID, err)
		return nil
	}
	s := step{Job: j, Dir: cmp.Or(spec.Attributes.System.Cwd, "/")}
	_, invalid := s.configureFlux(&spec, nil)
	if errors.Is(invalid, jobhooks.ErrNoImage) || invalid == nil && s.Image == "" {
		return nil
	}
	var res flux.Resources
	var rank int
	err = errors.Join(askFlux(ctx, &res, "job", "info", j.ID, "R"), askFlux(ctx, &rank, "getattr", "rank"))
	if err == nil {
		err = flux.Place(&s.Job, res, rank)
	}
	if err != nil { // the agent knows this node, and the job's shells know the others
		r.logf("job %s: %v", j.ID, err)
	}
	who, _ := accountOf(ctx, j.UID)
	s.User, s.GID = who.name, who.gid
	p := prolog{Job: s.Job, invalid: invalid, deadline: r.Hooks.Deadline, limit: r.Hooks.Deadline}
	var mounts sync.WaitGroup
	if invalid == nil {
		mounts.Go(func() { r.stageMounts(ctx, p, s.Options.Mounts) })
	}
	v, o := r.mountFor(ctx, p)
	mounts.Wait()
	if v == jobhooks.Hold && o.Code == control.CodeUnauthorized && r.shellsMayBeAuthorized(ctx, s.Job) {
		return nil
	}
	return r.tellFlux(ctx, s.Job, v, jobhooks.Message(s.Job, o))
}

// shellsMayBeAuthorized reports whether the job's environment, in which its shells try again, yields other credentials
// than the prolog had. Only the jobspec as submitted has that environment.
func (r *Runner) shellsMayBeAuthorized(ctx context.Context, j jobhooks.Job) bool {
	var spec flux.Spec
	if r.credentialsMayDiffer(ctx, j) || askFlux(ctx, &spec, "job", "info", "--original", j.ID, "jobspec") != nil {
		return true
	}
	return !maps.Equal(r.credentialsOf(ctx, j, spec.Environ()), r.credentialsOf(ctx, j, nil))
}

// configureFlux applies the inherited settings and then the jobspec's, and returns both. Errors match ErrNoImage or
// ErrImage.
func (s *step) configureFlux(spec *flux.Spec, inherited []jobopts.Setting) ([]jobopts.Setting, error) {
	options, err := spec.Options()
	if err != nil {
		return nil, err
	}
	var own []jobopts.Setting
	for _, key := range slices.Sorted(maps.Keys(options)) {
		own = append(own, jobopts.Setting{Name: "muster." + key, Value: options[key]})
	}
	settings := jobopts.Inherit(inherited, own)
	s.InheritedImage, s.RereadMounts = !jobopts.Has(own, "image"), jobopts.Has(own, "mount")
	switch {
	case len(settings) == 0:
		err = jobhooks.ErrNoImage
	case jobopts.Has(own, "readonly") && jobopts.Has(own, "writable"): // a jobspec does not say which came last
		err = errors.New("muster.readonly and muster.writable exclude each other")
	default:
		err = s.configure(settings)
	}
	if err != nil && !errors.Is(err, jobhooks.ErrNoImage) {
		err = invalidRequest{err}
	}
	return settings, err
}

// tellFlux acts on a verdict.
func (r *Runner) tellFlux(ctx context.Context, j jobhooks.Job, v jobhooks.Verdict, message string) error {
	run, fail := flux.Tell(j, v, message)
	if run != nil {
		// An exception terminates the job's prologs, including this one, which must not interrupt the command.
		if _, err := fluxCommand(context.WithoutCancel(ctx), run...); err != nil {
			r.logf("%v", err)
		}
	}
	if fail != 0 {
		return &control.Error{Code: fail, Text: strings.TrimPrefix(message, "muster: ")}
	}
	return nil
}

// FluxEpilog releases the job's images. It never fails: housekeeping or the agent cleans up what it leaves.
func (r *Runner) FluxEpilog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.logf("%v", err)
		return nil
	}
	r.releaseJob(ctx, j)
	return nil
}

// FluxHousekeeping releases what an epilog has left, and trims the cache. It never fails.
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
	st, err := r.OpenStore()
	if err == nil {
		defer st.Close()
		_, err = st.GC(store.GCOptions{})
	}
	if err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
	return nil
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
