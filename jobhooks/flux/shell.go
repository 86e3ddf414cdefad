package flux

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/muster-hpc/muster/jobhooks"
)

// A Shell is what a job's shell on one node knows, as flux_shell_get_info(3) has it: the plug-in passes it on as it is.
type Shell struct {
	Job  ID        `json:"jobid"`
	Rank int       `json:"rank"` // of the shell in the job, not of the broker
	Spec Spec      `json:"jobspec"`
	R    Resources `json:"R"`
}

// ParseShell reads one.
func ParseShell(b []byte) (s Shell, err error) {
	if err = json.Unmarshal(b, &s); err != nil {
		err = fmt.Errorf("%w: job information: %w", jobhooks.ErrEnvironment, err)
	}
	return s, err
}

// Env is a variable of the job's environment.
func (s *Shell) Env(name string) (v string) {
	_ = json.Unmarshal(s.Spec.Attributes.System.Environment[name], &v) // what is no string is not set
	return v
}

// Place returns the job whose tasks the shell starts, with its nodes. instance reads the brokers' environment: inside an
// instance that has an image, the ID is that of the outer job, whose epilog releases the images.
func (s *Shell) Place(instance func(string) string) (j jobhooks.Job, err error) {
	j = jobhooks.Job{Scheduler: "flux", ID: s.Job.String()}
	if outer := instance(VarJob); outer != "" {
		scheduler, id, _ := strings.Cut(outer, "-")
		if (scheduler != "flux" && scheduler != "slurm") || id == "" || strings.Trim(id, digits+"0") != "" {
			return j, fmt.Errorf("%w: %s is %.40q", jobhooks.ErrEnvironment, VarJob, outer)
		}
		j.Scheduler, j.ID = scheduler, id
	}
	j.Hosts, j.Here, err = s.R.hosts(s.Rank)
	return j, err
}
