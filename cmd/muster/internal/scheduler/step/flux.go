package step

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// maxShellInfo bounds the plug-in's input. Jobspecs can carry scripts and files.
const maxShellInfo = 256 << 20

// fluxShell is the line that the shell plug-in sends.
type fluxShell struct {
	flux.Shell
	Tasks      int `json:"ntasks"`
	LocalTasks int `json:"local_ntasks"`
}

// FluxStep creates a job's container for the shell plug-in. A job that is itself an instance stays on the host, and
// passes its options on to the jobs inside it.
func (r *Hooks) FluxStep(ctx context.Context) error {
	var shell fluxShell
	line, err := bufio.NewReader(io.LimitReader(os.Stdin, maxShellInfo)).ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(line, &shell)
	}
	if err != nil {
		return r.enterStep(ctx, step{}, fmt.Errorf("%w: the shell's job information: %w", jobhooks.ErrEnvironment, err))
	}
	s, settings, err := r.readFluxStep(&shell)
	switch {
	case errors.Is(err, jobhooks.ErrNoImage):
		if shell.Spec.Instance() { // its brokers would inherit the enclosing instance's
			r.plugin.tell("env", flux.VarImage+"=")
		}
		r.plugin.tell("host", "no image")
		return nil
	case err != nil:
		return r.enterStep(ctx, s, err)
	case shell.Spec.Instance():
		return r.passToInstance(ctx, s, settings)
	}
	if _, missing := os.Stat(r.records.Path(s.Stage())); missing != nil { // no prolog has run here, so no epilog will
		if s.Options.Name != "" {
			return r.enterStep(ctx, s, errors.New("muster.name needs a job whose image was mounted by the prolog: "+
				"give 'flux batch' or 'flux alloc' an image"))
		}
		s.Release = true
	}
	switch inner := shell.Job.String(); {
	case inner == s.ID:
	case s.Release: // each job of an instance releases only its own
		s.ID += "." + inner
	default:
		s.Number = inner
	}
	s.Env = []string{flux.VarJob + "=" + s.Stage()}
	return r.enterStep(ctx, s, nil)
}

func (r *Hooks) readFluxStep(shell *fluxShell) (s step, settings []jobopts.Setting, err error) {
	if s.Job, err = shell.Place(r.Getenv); err != nil {
		return s, nil, err
	}
	s.UID, s.GID = uint32(os.Geteuid()), uint32(os.Getegid())
	s.Tasks = dialect.Tasks{
		Total: shell.Tasks, Local: shell.LocalTasks, FirstHost: s.Hosts[0], JobNumber: uint64(shell.Job),
		RankVar: "FLUX_TASK_RANK", LocalRankVar: "FLUX_TASK_LOCAL_ID",
	}
	s.Environ = shell.Spec.Environ()
	s.HostPaths = []string{shell.Env("FLUX_JOB_TMPDIR")}
	if socket, ok := strings.CutPrefix(r.Getenv("FLUX_URI"), "local://"); ok {
		s.HostPaths = slices.Insert(s.HostPaths, 0, filepath.Dir(socket))
	}
	if s.Dir, err = os.Getwd(); err != nil { // the job's, or /tmp if the host has no such directory
		return s, nil, err
	}
	inherited, err := r.instanceSettings()
	if err != nil {
		return s, nil, err
	}
	settings, err = s.ConfigureFlux(&shell.Spec, inherited)
	cwd := shell.Spec.Attributes.System.Cwd
	inBind := func(b runtime.Bind) bool { return hostpath.Contains(b.Target, cwd) }
	if s.Options.Workdir == "" && slices.ContainsFunc(s.Options.Binds, inBind) {
		s.Options.Workdir = cwd
	}
	return s, settings, err
}

// instanceSettings returns the options that passToInstance gave to the enclosing instance.
func (r *Hooks) instanceSettings() ([]jobopts.Setting, error) {
	if r.Getenv(flux.VarJob) == "" || r.Getenv(flux.VarImage) == "" {
		return nil, nil
	}
	return jobopts.Decode(job.SingleOptions(r.Getenv, "") + r.Getenv(flux.VarOptions))
}

// passToInstance puts a job's options into the environment of its brokers.
func (r *Hooks) passToInstance(ctx context.Context, s step, settings []jobopts.Setting) error {
	if s.Image == "" {
		return r.enterStep(ctx, s, errors.New("the options of 'flux batch' and 'flux alloc' need muster.image"))
	}
	var binds []string
	var others []jobopts.Setting
	ready := ""
	for _, setting := range settings {
		switch {
		case setting.Is("bind"):
			binds = append(binds, setting.Value)
		case setting.Is("ready"):
			ready = setting.Value
		case !setting.Is("image"):
			others = append(others, setting)
		}
	}
	export := func(name, value string) { r.plugin.tell("env", name+"="+value) }
	export(flux.VarJob, s.Stage())
	export(flux.VarImage, s.Image)
	export(flux.VarBind, strings.Join(binds, ","))
	export(flux.VarReady, ready)
	if len(others) > 0 || s.Getenv(flux.VarOptions) != "" {
		export(flux.VarOptions, jobopts.Encode(others))
	}
	if record, err := job.ReadRecord(r.records.Path(s.Stage()) + job.UserSuffix); err == nil && record.Rootfs != "" && record.Image == s.Image {
		export("MUSTER_ROOTFS", record.Rootfs)
	} else if s.Getenv("MUSTER_ROOTFS") != "" {
		r.plugin.tell("unset", "MUSTER_ROOTFS")
	}
	r.plugin.tell("host", "an instance")
	return nil
}
