// Package queue asks Slurm and Flux about a job, and has them requeue, hold or fail it.
package queue

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// Slurm is the cluster that has called a hook: its configuration, its job and its client commands.
type Slurm struct{ *hook.Call }

// WithinTimeout returns before Slurm would kill a hook and drain the node, even if the hook is stuck in a system
// call. kind is "Prolog" or "Epilog".
func (c Slurm) WithinTimeout(ctx context.Context, kind string, run func(context.Context) error) error {
	limit := slurm.Timeout(c.Settings(), kind)
	if limit == 0 {
		return run(ctx)
	}
	left := limit*9/10 - c.Age()
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	select {
	case err := <-hook.InBackground(func() error { return run(ctx) }):
		return err
	case <-time.After(left):
		c.Logf("giving up before Slurm's %s timeout of %v", kind, limit)
		return nil
	}
}

// Job reads the job, and its encoded container options, from a prolog's environment. Errors are slurm.Prolog's.
func (c Slurm) Job() (s job.Request, options string, err error) {
	options = c.Getenv("SPANK_MUSTER_OPTIONS")
	if s.Job, err = slurm.Prolog(c.Getenv, job.ParsesAsReference); err != nil {
		return s, options, err
	}
	s.Dir = cmp.Or(c.Getenv("SLURM_JOB_WORK_DIR"), "/")
	settings, err := jobopts.Decode(options)
	if err == nil { // the image may come from the job's comment
		err = s.Configure(append(settings, jobopts.Setting{Name: "image", Value: s.Image}))
	}
	if err != nil && options == "" && slurm.Incidental(c.Getenv) {
		return s, options, jobhooks.ErrNoImage
	}
	if err != nil {
		err = job.Invalid(err)
	}
	return s, options, err
}

// Command runs one of Slurm's client commands.
func (c Slurm) Command(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, c.program(args[0]), args[1:]...)
	cmd.Dir = "/"
	cmd.Env = append(c.Environment(), "SLURM_TIME_FORMAT=%s")
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", args[0], args[1], err, jobhooks.Printable(string(out), 300))
	}
	return string(out), nil
}

// program finds a client in the hook's PATH, which is not this process's when the agent runs the hook, and then
// in the prefix that holds slurm.conf.
func (c Slurm) program(name string) string {
	prefix := filepath.Dir(filepath.Dir(c.Conf()))
	for _, dir := range append(filepath.SplitList(c.Getenv("PATH")), filepath.Join(prefix, "bin"), "/usr/local/bin", "/usr/bin") {
		if path, err := exec.LookPath(filepath.Join(dir, name)); err == nil && filepath.IsAbs(dir) {
			return path
		}
	}
	return name
}

// Conf returns the path of slurm.conf: $SLURM_CONF, the usual place, or slurmd's copy in a configless cluster.
func (c Slurm) Conf() string {
	if f := c.Getenv("SLURM_CONF"); f != "" {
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

// Settings returns slurm.conf with its includes, skipping files that cannot be read.
func (c Slurm) Settings() []byte {
	conf, _ := slurm.Whole(c.Conf(), func(path string) ([]byte, error) { return hook.ReadOr(path), nil })
	return conf
}

// SlurmHostPaths returns the paths that Slurm needs in every container.
func SlurmHostPaths(conf []byte, node string) []string {
	host, _ := os.Hostname()
	host, _, _ = strings.Cut(host, ".")
	expand := strings.NewReplacer("%n", node, "%h", host).Replace
	return []string{
		slurm.Setting(conf, "TaskProlog"),                                          // runs in the container before Slurm 23.11
		expand(cmp.Or(slurm.Setting(conf, "SlurmdSpoolDir"), "/var/spool/slurmd")), // batch scripts and PMIx's sockets
		expand(slurm.Setting(conf, "TmpFS")),                                       // PMIx's shared files
	}
}
