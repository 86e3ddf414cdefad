package hooks

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// SlurmStep is enterStep for Slurm's plug-in, which says in the environment what it wants.
func (r *Runner) SlurmStep(ctx context.Context) error {
	s, err := r.slurmStepAsked(ctx)
	if err == nil && s.Image == slurm.NoImage {
		r.tellPlugin("host", "")
		return nil
	}
	return r.enterStep(ctx, s, err)
}

func (r *Runner) slurmStepAsked(ctx context.Context) (s step, err error) {
	id := os.Getenv("SLURM_JOB_ID")
	s.Job = jobhooks.Job{Scheduler: "slurm", ID: id, Image: os.Getenv(slurm.VarImage), UID: uint32(os.Geteuid()), GID: uint32(os.Getegid())}
	if _, err := strconv.ParseUint(id, 10, 32); err != nil {
		return s, fmt.Errorf("%w: SLURM_JOB_ID is %.40q", jobhooks.ErrEnvironment, id)
	}
	if os.Getenv("MUSTER_COMPONENTS") != "" && os.Getenv("MUSTER_STEP_OWN") != "1" {
		// Slurm hands one image to all components of a heterogeneous job. Which one this is for, its prolog knows.
		n, err := readRecord(r.recordPath(s.Stage()) + userSuffix)
		if err == nil && n.Image == "" {
			err = errors.New("this component of the job has asked for no image, and another has: give it --image=REF, or --image=none to stay on the host")
		}
		if err != nil || n.Image == slurm.NoImage {
			s.Image = n.Image
			return s, err
		}
		s.Image = n.Image
	}
	if err := jobhooks.CheckImage(s.Image, parsesAsReference); err != nil {
		return s, err
	}
	if s.Here, s.Hosts, err = r.stepHosts(ctx); err != nil {
		return s, err
	}
	s.Binds = os.Getenv("MUSTER_BIND")
	s.Shown = append([]string{os.Getenv("HOME"), os.Getenv("MUSTER_WORKDIR")}, slurmShown(r.slurmSettings(), s.Here)...)
	s.Ready, err = control.ParseReady(os.Getenv(slurm.VarReady))
	return s, err
}

// slurmShown are the paths of a node that Slurm, with this configuration, wants to be in each image.
func slurmShown(conf []byte, node string) (paths []string) {
	for _, key := range []string{
		"TaskProlog",              // is run once the image is entered
		"SlurmdSpoolDir", "TmpFS", // PMIx has its sockets in one, and what ranks share in the other
	} {
		paths = append(paths, strings.NewReplacer("%n", node, "%h", node).Replace(slurm.Setting(conf, key)))
	}
	return paths
}

// prepareSteps leaves word of what the roots of the job's steps are made of, so that making one takes no start of muster (cmd/step).
func (r *Runner) prepareSteps(j jobhooks.Job, conf []byte) error {
	if slices.ContainsFunc(r.EntryEnv, func(e string) bool { return !strings.Contains(e, "=") }) {
		return nil // it is the step's own variables that such a pattern passes on
	}
	n, err := readRecord(r.recordPath(j.Stage()))
	if err != nil {
		return err
	}
	env := stepEnv(n.Rootfs)
	binds, more, err := r.Entry(env)
	if err != nil {
		return err
	}
	o, err := r.stepRoot(n.Rootfs, binds)
	if err == nil {
		err = o.Show(slurmShown(conf, j.Here), "")
	}
	if err != nil {
		return err
	}
	b, err := json.Marshal(runtime.Step{Image: j.Image, Hold: o, Env: append(env, more...)})
	if err != nil {
		return err
	}
	return writeFileFor(r.recordPath(j.Stage())+stepSuffix, b, j.UID)
}

// stepHosts are this node and those that the step's image is for. The components of a heterogeneous job have images of their own, and Slurm numbers a
// step's nodes over all of them: there this node is who its agent says.
func (r *Runner) stepHosts(ctx context.Context) (node string, hosts []string, err error) {
	if hosts, err = hostlist.Expand(os.Getenv("MUSTER_HOSTS")); err != nil {
		return "", nil, err
	}
	if components := os.Getenv("MUSTER_COMPONENTS"); components != "" {
		c, err := r.agentClient()
		if err != nil {
			return "", nil, err
		}
		defer c.Close()
		s, err := c.Status(ctx, control.StatusRequest{Job: "none"})
		if err != nil {
			return "", nil, err
		}
		for list := range strings.SplitSeq(components, ";") {
			component, err := hostlist.Expand(list)
			if err != nil {
				return "", nil, err
			}
			if slices.Contains(component, s.Host) {
				return s.Host, slices.DeleteFunc(hosts, func(h string) bool { return !slices.Contains(component, h) }), nil
			}
		}
		return "", nil, fmt.Errorf("%w: node %s is in none of the job's components %.200q", jobhooks.ErrEnvironment, s.Host, components)
	}
	number, err := strconv.Atoi(os.Getenv("SLURM_NODEID"))
	if err != nil || number < 0 || number >= len(hosts) {
		return "", nil, fmt.Errorf("%w: SLURM_NODEID is %.40q of %d nodes", jobhooks.ErrEnvironment, os.Getenv("SLURM_NODEID"), len(hosts))
	}
	return hosts[number], hosts, nil
}
