package step

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// perComponent replaces a step's options when they differ between the components of a heterogeneous job.
const perComponent = "per-component"

// SlurmStep creates a step's container for the SPANK plug-in, which describes the step in the environment (see
// write_hook_environment in jobhooks/slurm/spank/muster.c).
func (r *Hooks) SlurmStep(ctx context.Context) error {
	onHost := r.Getenv("MUSTER_ON_HOST") == "1" // the plug-in calls only because the step has shared directories
	s, err := r.readSlurmStep(ctx, onHost)
	if onHost {
		r.enterHost(ctx, s, err)
		return nil
	}
	if errors.Is(err, jobhooks.ErrNoImage) {
		r.plugin.tell("host", "")
		return nil
	}
	return r.enterStep(ctx, s, err)
}

func (r *Hooks) readSlurmStep(ctx context.Context, onHost bool) (s step, err error) {
	s.Job = jobhooks.Job{Scheduler: "slurm", ID: r.Getenv("SLURM_JOB_ID"), UID: uint32(os.Geteuid()), GID: uint32(os.Getegid())}
	if _, err := strconv.ParseUint(s.ID, 10, 32); err != nil {
		return s, fmt.Errorf("%w: SLURM_JOB_ID is %.40q", jobhooks.ErrEnvironment, s.ID)
	}
	s.Dir, s.Environ = r.Getenv("MUSTER_WORKDIR"), []string{"HOME=" + r.Getenv("HOME")}
	for _, e := range r.Environment() {
		if e, ok := strings.CutPrefix(e, "JOB_"); ok {
			s.Environ = append(s.Environ, e)
		}
	}
	record, err := job.ReadRecord(r.records.Path(s.Stage()) + job.UserSuffix)
	if err == nil && !onHost {
		err = r.configureSlurmStep(&s, record)
	}
	if err != nil {
		return s, err
	}
	if err := r.placeSlurmStep(ctx, &s); err != nil {
		return s, err
	}
	conf := r.slurm.Settings()
	s.HostPaths = queue.SlurmHostPaths(conf, s.Here)
	s.PrivateDirs = slurm.Cluster{Conf: string(conf), Dir: filepath.Dir(r.slurm.Conf())}.PrivateDirs(hook.ReadOr)
	if err := s.checkImageFiles(record); err != nil {
		return s, err
	}
	if program := r.Getenv("MUSTER_STEP_PROGRAM"); program != "" { // a site's TaskProlog calls the guard beside it
		s.HostPaths = append(s.HostPaths, filepath.Dir(program))
	}
	return s, nil
}

// configureSlurmStep sets the step's container options and its image.
func (r *Hooks) configureSlurmStep(s *step, record job.Record) error {
	settings, err := r.slurmStepSettings(s, record)
	if err != nil {
		return err
	}
	if err := s.Configure(settings); err != nil {
		return err
	}
	if s.InheritedImage && job.IsImageFile(s.Image) && job.IsImageFile(record.Image) {
		s.Image = record.Image // the script may have changed directory since the prolog resolved it
	}
	return nil
}

// checkImageFiles refuses a file in one of the job's private directories: the agent would open the node's file of that
// name. The job's own image was named before those directories existed.
func (s *step) checkImageFiles(record job.Record) error {
	var images []string
	if s.Image != record.Image || s.Reread {
		images = append(images, s.Image)
	}
	for _, m := range s.Options.Mounts {
		images = append(images, m.Image)
	}
	for _, image := range images {
		ref, _ := origin.ParseReference(image)
		if dir := s.privateDir(ref.File); dir != "" {
			return fmt.Errorf("image %s is in %s, which is private to this job, so muster cannot read it; "+
				"use the file on a shared file system, from which muster distributes it without sbcast", ref.File, dir)
		}
	}
	return nil
}

// slurmStepSettings combines the options of the site, the job and the step.
func (r *Hooks) slurmStepSettings(s *step, record job.Record) ([]jobopts.Setting, error) {
	jobList, stepList := r.Getenv("MUSTER_JOB_OPTIONS"), r.Getenv("MUSTER_STEP_OPTIONS")
	// The environment has the options of only one component of a heterogeneous job.
	if saved := hook.ReadOr(r.records.Path(s.Stage()) + job.OptionsSuffix); saved != nil {
		jobList = string(saved)
	} else if stepList == perComponent || len(launch.SlurmComponents(s.Getenv)) > 0 && record.Image == "" && stepList == "" {
		return nil, errors.New("this component of the job has no image, but another has: " +
			"give it --image=REF, or --image=none to run on the host")
	}
	inherited, jobErr := jobopts.Decode(jobList)
	own, ownErr := jobopts.Decode(strings.TrimPrefix(stepList, perComponent))
	if err := cmp.Or(jobErr, ownErr, jobopts.CheckConflicts(own)); err != nil {
		return nil, err
	}
	s.InheritedImage = !jobopts.Has(own, "image")
	s.Reread = r.Getenv("MUSTER_JOB_OPTIONS") != "" && !s.InheritedImage // not the step that created the job
	s.RereadMounts = jobopts.Has(own, "mount") && (r.Getenv("MUSTER_JOB_OPTIONS") != "" || record.Image == "")
	ofStep, _ := jobopts.Parse(own, s.Dir) // Configure reports errors
	s.OwnMounts, s.JobDir = len(ofStep.Mounts), record.Dir
	settings := jobopts.Inherit(inherited, own)
	s.InheritedSave, s.InheritedName = jobopts.Inherits(inherited, own, "save"), jobopts.Inherits(inherited, own, "name")
	if o, err := jobopts.Parse(settings, s.Dir); err != nil || !o.Pyxis {
		return settings, err
	}
	return slices.Concat(jobopts.Flags(r.Hooks.PyxisDefaults), jobopts.PyxisEnv(s.Getenv, settings), settings), nil
}

// placeSlurmStep finds the step's nodes and tasks, and which node this is.
func (r *Hooks) placeSlurmStep(ctx context.Context, s *step) (err error) {
	s.Tasks = dialect.Tasks{RankVar: "SLURM_PROCID", LocalRankVar: "SLURM_LOCALID"}
	s.Tasks.Local, _ = strconv.Atoi(r.Getenv("MUSTER_TASKS"))
	s.Tasks.JobNumber, _ = strconv.ParseUint(s.Getenv("SLURM_JOB_ID"), 10, 32)
	list := s.Getenv("SLURM_NODELIST")
	s.IsScript = r.Getenv("MUSTER_BATCH") == "1"
	if r.Getenv("MUSTER_SCRIPT") != "1" { // a script's SLURM_STEP_* are those of the step that submitted it
		list = cmp.Or(r.Getenv("MUSTER_HOSTS"), s.Getenv("SLURM_STEP_NODELIST"), list)
		s.Number = s.Getenv("SLURM_STEP_ID")
		s.Tasks.Total, _ = strconv.Atoi(cmp.Or(s.Getenv("SLURM_STEP_NUM_TASKS"), s.Getenv("SLURM_NTASKS")))
	}
	if s.Hosts, err = hostlist.ExpandAll(list); err != nil {
		return err
	}
	number, err := strconv.Atoi(r.Getenv("SLURM_NODEID"))
	if err != nil || number < 0 || number >= len(s.Hosts) {
		return fmt.Errorf("%w: SLURM_NODEID is %.40q of %d nodes", jobhooks.ErrEnvironment, r.Getenv("SLURM_NODEID"), len(s.Hosts))
	}
	s.Here, s.Tasks.FirstHost = s.Hosts[number], s.Hosts[0]
	components := launch.SlurmComponents(s.Getenv)
	if len(components) == 0 {
		if s.Number != "" {
			all, _ := hostlist.ExpandAll(s.Getenv("SLURM_JOB_NODELIST")) // Slurm has written it
			s.JobNodes = len(all)
		}
		return nil
	}
	// The list spans all components, while the node's number counts within one. The agent knows which node this is.
	ctx, cancel := context.WithTimeout(ctx, r.Hooks.Patience)
	defer cancel()
	status, err := r.Client.Status(ctx, control.StatusRequest{Job: "none"})
	if err != nil {
		return err
	}
	s.Here = status.Host
	for _, list := range components {
		if nodes, _ := hostlist.ExpandAll(list); slices.Contains(nodes, s.Here) {
			s.Hosts = slices.DeleteFunc(s.Hosts, func(h string) bool { return !slices.Contains(nodes, h) })
			break
		}
	}
	return nil
}
