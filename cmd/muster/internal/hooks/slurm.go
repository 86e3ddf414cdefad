package hooks

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// SlurmProlog mounts and judges. Only a node that cannot mount anything fails: every other exit than 0 would cost Slurm the node.
func (r *Runner) SlurmProlog(ctx context.Context) error {
	j, err := slurm.Prolog(r.getenv, parsesAsReference)
	if errors.Is(err, jobhooks.ErrNoImage) {
		if j.Image == slurm.NoImage && j.Whole != j.ID { // its steps may be started together with those of a component that has one
			if err := r.writeRecord(j, jobRecord{Job: j.Stage(), Image: j.Image, UID: j.UID}); err != nil {
				r.logf("%v", err)
			}
		}
		return nil
	}
	if errors.Is(err, jobhooks.ErrEnvironment) {
		r.logf("%v", err)
		return nil
	}
	_ = os.Remove(r.recordPath(j.Stage()) + stepSuffix) // of the job's last time here, whose epilog did not come
	conf := r.slurmSettings()
	v, message := r.mountFor(ctx, j, err, slurm.Deadline(r.PrologTimeout, conf))
	if v == jobhooks.Go {
		if err := r.prepareSteps(j, conf); err != nil {
			r.logf("job %s: its steps begin more slowly: %v", j.ID, err)
		}
	}
	if _, err := os.Stat(filepath.Join(filepath.Dir(r.SlurmConf()), "oci.conf")); err == nil && v == jobhooks.Go {
		if err := r.writeBundle(ctx, j); err != nil {
			r.logf("job %s: no bundle for --container: %v", j.ID, err)
		}
	}
	return r.applyVerdict(ctx, j, v, message)
}

// scontrolTimeout bounds all that is said to Slurm of a job. With it a prolog that has used up its deadline still ends before PrologEpilogTimeout, after
// which Slurm drains the node.
const scontrolTimeout = 20 * time.Second

// applyVerdict says a verdict. A job that cannot be queued again, because somebody waits for it (srun, salloc), goes on: its steps end with the
// same message on their standard error.
func (r *Runner) applyVerdict(ctx context.Context, j jobhooks.Job, v jobhooks.Verdict, message string) error {
	ctx, cancel := context.WithTimeout(ctx, scontrolTimeout)
	defer cancel()
	commands, fail := slurm.Tell(j, v, message)
	for _, c := range commands {
		if strings.HasPrefix(c[1], "requeue") {
			if shown, err := r.slurmCommand(ctx, "scontrol", "show", "job", j.Whole); err != nil || !slurm.Goes(shown) {
				r.logf("job %s is not queued again: it has ended meanwhile (%v)", j.ID, err)
				continue
			}
		}
		if _, err := r.slurmCommand(ctx, c...); err != nil {
			r.logf("%v", err)
		}
	}
	if fail != 0 {
		return withCode(fail, errors.New(message))
	}
	return nil
}

// slurmCommand runs a client of Slurm's. Its hooks come without PATH.
func (r *Runner) slurmCommand(ctx context.Context, args ...string) (string, error) {
	path, err := exec.LookPath(args[0])
	if err != nil {
		path = "/usr/bin/" + args[0]
	}
	cmd := exec.CommandContext(ctx, path, args[1:]...)
	cmd.Dir = "/"
	cmd.Env = append(r.environment(), "SLURM_TIME_FORMAT=%s")
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", args[0]+" "+args[1], err, jobhooks.Printable(string(out), 300))
	}
	return string(out), nil
}

// SlurmConf is where slurm.conf is: where Slurm says, where sites have it, or where slurmd keeps what it has from the controller.
func (r *Runner) SlurmConf() string {
	if f := r.getenv("SLURM_CONF"); f != "" {
		return f
	}
	const site, fetched = "/etc/slurm/slurm.conf", "/run/slurm/conf/slurm.conf"
	if _, err := os.Stat(site); err != nil {
		if _, err := os.Stat(fetched); err == nil {
			return fetched
		}
	}
	return site
}

// slurmSettings is slurm.conf with what it includes, for hooks: as much of it as can be read here, which on a cluster that has it elsewhere is nothing.
func (r *Runner) slurmSettings() []byte {
	conf, _ := slurm.Whole(r.SlurmConf(), func(path string) ([]byte, error) { return readOr(path), nil })
	return conf
}
