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
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// maxShellInfo bounds the plug-in's input. Jobspecs can carry scripts and files.
const maxShellInfo = 256 << 20

// fluxShell is the line that the shell plug-in sends.
type fluxShell struct {
	flux.Shell
	Tasks      int `json:"ntasks"`
	LocalTasks int `json:"local_ntasks"`
	Brokers    int `json:"brokers"` // the number of brokers in the enclosing instance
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
	s, settings, err := r.readFluxStep(ctx, &shell)
	r.forgetSubmitter(&s)
	onHost, isInstance := errors.Is(err, jobhooks.ErrNoImage), shell.Spec.Instance()
	if onHost && s.Options.Save != "" && s.Speaks() {
		r.plugin.say("with muster.image=none there is no container, so nothing is saved")
	}
	switch {
	case onHost && (isInstance || s.Getenv(shareddirs.Variable) == ""):
		// Clear the image variable, or the new instance's brokers would inherit an image.
		if isInstance && (r.Getenv(flux.VarJob) != "" || s.Getenv(flux.VarJob) != "") {
			r.plugin.tell("env", flux.VarImage+"=")
		}
		r.plugin.tell("host", "no image")
		return nil
	case err != nil && !onHost:
		return r.enterStep(ctx, s, err)
	case isInstance:
		return r.passToInstance(ctx, s, &shell.Spec, settings)
	}
	s.record = jobRecord(r.records.Path(s.Stage()))
	// Without a record, no prolog has run on this node and no epilog will run, so the step must release its own images.
	if _, missing := os.Stat(string(s.record)); missing != nil {
		s.releaseByItself()
	}
	if onHost {
		r.enterHost(ctx, s, nil)
		return nil
	}
	if s.Release && s.Options.Name != "" {
		err = errors.New("muster.name works only inside a 'flux batch' or 'flux alloc' of an instance that runs muster's prolog")
	}
	s.Env = []string{flux.VarJob + "=" + s.Stage()}
	return r.enterStep(ctx, s, err)
}

// releaseByItself turns the step into a separate job, so that releasing its images does not affect other steps.
func (s *step) releaseByItself() {
	if s.Number != "" {
		s.ID += "." + s.Number
	}
	s.Release, s.Number, s.JobNodes, s.record = true, "", 0, ""
}

// placeFluxStep finds the step's nodes and its outermost enclosing job. That job's epilog releases the step's images.
func (r *Hooks) placeFluxStep(ctx context.Context, s *step, shell *fluxShell) (err error) {
	// Pass an empty environment, because the brokers may have inherited another job's MUSTER_JOB.
	s.Job, err = shell.Place(func(string) string { return "" })
	s.FluxID = shell.Job.String()
	path := shell.Env("FLUX_JOB_ID_PATH")
	if path == "" { // older job shells do not set this variable
		// Ignore the error: the command fails if this Flux instance is not itself a job, and there is then no parent.
		parent, _ := queue.FluxCommand(ctx, "getattr", "jobid")
		path = strings.TrimSpace(string(parent)) + "/" + s.ID
	}
	ids := launch.FluxAncestry(shell.Job, path)
	if enclosing := r.Getenv("FLUX_ENCLOSING_ID"); len(ids) == 1 && enclosing != "" { // a batch script has run 'flux start'
		ids = launch.FluxAncestry(shell.Job, enclosing+"/"+ids[0])
	}
	slurmJob := r.enclosingSlurmJob(len(ids) > 1)
	if slurmJob != "" {
		s.Scheduler, ids = "slurm", slices.Insert(ids, 0, slurmJob)
	}
	s.ID, s.Number = ids[0], strings.Join(ids[1:], ".")
	if len(ids) > 2 {
		s.Instance = strings.Join(ids[1:len(ids)-1], ".")
	}
	switch {
	case len(ids) > 2 || slurmJob != "":
		// Assume the maximum size. The outermost job's node count is unknown, because this instance may run on only some of its nodes.
		s.JobNodes = hostlist.MaxHosts
	case len(ids) == 2:
		s.JobNodes = shell.Brokers
	}
	return err
}

// enclosingSlurmJob returns the ID of the Slurm job that has started Flux, if that job has an image.
func (r *Hooks) enclosingSlurmJob(nested bool) string {
	id := r.Getenv("SLURM_JOB_ID")
	if nested {
		// Flux hides Slurm's variables from its jobs, so read the ID from flux.VarJob. forgetSubmitter has already checked that variable.
		id = strings.TrimPrefix(r.Getenv(flux.VarJob), "slurm-")
	}
	if _, err := strconv.ParseUint(id, 10, 32); err != nil {
		return ""
	}
	// Ignore the error: another user's record cannot be read, and is treated as empty.
	record, _ := job.ReadRecord(r.records.Path("slurm-"+id) + job.UserSuffix)
	if record.Image == "" {
		return ""
	}
	return id
}

func (r *Hooks) readFluxStep(ctx context.Context, shell *fluxShell) (s step, settings []jobopts.Setting, err error) {
	if err := r.placeFluxStep(ctx, &s, shell); err != nil {
		return s, nil, err
	}
	s.UID, s.GID = uint32(os.Geteuid()), uint32(os.Getegid())
	s.Tasks = dialect.Tasks{
		Total: shell.Tasks, Local: shell.LocalTasks, FirstHost: s.Hosts[0], JobNumber: uint64(shell.Job),
		RankVar: "FLUX_TASK_RANK", LocalRankVar: "FLUX_TASK_LOCAL_ID", PMILibrary: launch.Environment(r.Environment()).PMILibrary(),
	}
	s.Environ = shell.Spec.Environ()
	s.HostPaths = []string{shell.Env("FLUX_JOB_TMPDIR")}
	if socket, ok := strings.CutPrefix(r.Getenv("FLUX_URI"), "local://"); ok {
		s.HostPaths = slices.Insert(s.HostPaths, 0, filepath.Dir(socket))
	}
	if s.Dir, err = os.Getwd(); err != nil { // the job's, or /tmp if the host has no such directory
		return s, nil, err
	}
	inherited, err := r.inheritedSettings(&s, &shell.Spec)
	if err != nil {
		return s, nil, err
	}
	settings, err = s.ConfigureFlux(&shell.Spec, inherited)
	// An outermost job does not reread its files, because its prolog has just read them.
	s.Reread, s.RereadMounts = s.Number != "" && !s.InheritedImage, s.Number != "" && s.RereadMounts
	// Always reread the mounts in a nested instance, because an earlier instance may have mounted older versions of the same files.
	s.RereadMounts = s.RereadMounts || s.Instance != ""
	cwd := shell.Spec.Attributes.System.Cwd
	inBind := func(b runtime.Bind) bool { return hostpath.Contains(b.Target, cwd) }
	if s.Options.Workdir == "" && slices.ContainsFunc(s.Options.Binds, inBind) {
		s.Options.Workdir = cwd
	}
	return s, settings, err
}
