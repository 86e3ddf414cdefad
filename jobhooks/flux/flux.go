package flux

import (
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// NoImage is what a job says that wants to be on the host within an instance that has an image.
const NoImage = "none"

// What an instance's brokers have in their environment for the jobs within.
const (
	VarJob     = "MUSTER_JOB" // the stage that the instance's image belongs to
	VarImage   = "MUSTER_IMAGE"
	VarBind    = "MUSTER_BIND"
	VarReady   = "MUSTER_READY"
	VarOptions = "MUSTER_OPTIONS" // all other options, encoded
)

// An Ask is what a user wants: attributes.system.muster of the jobspec (--setattr=system.muster.image=REF), or the shell's options
// (-o muster.image=REF), which win.
type Ask struct {
	Image string `json:"image"`
	Bind  string `json:"bind"`  // SRC[:DST[:ro]],…
	Ready string `json:"ready"` // mounted, warm, complete
}

// A Spec is what hooks read of a jobspec.
type Spec struct {
	Tasks []struct {
		Command []string `json:"command"`
	} `json:"tasks"`
	Attributes struct {
		System struct {
			Cwd         string                     `json:"cwd"`
			Environment map[string]json.RawMessage `json:"environment"`
			Muster      json.RawMessage            `json:"muster"`
			Files       struct {
				Script struct {
					Data any `json:"data"`
				} `json:"script"`
			} `json:"files"`
			Shell struct {
				Options struct {
					Muster json.RawMessage `json:"muster"`
				} `json:"options"`
			} `json:"shell"`
		} `json:"system"`
	} `json:"attributes"`
}

// Environ returns the job's environment as NAME=VALUE.
func (s *Spec) Environ() (environ []string) {
	for name, raw := range s.Attributes.System.Environment {
		var value string
		_ = json.Unmarshal(raw, &value) // anything but a string is empty
		environ = append(environ, name+"="+value)
	}
	return environ
}

// Ask is what the jobspec asks for, unchecked. Users write it: what is of another form is ErrImage.
func (s *Spec) Ask() (a Ask, err error) {
	for _, raw := range []json.RawMessage{s.Attributes.System.Muster, s.Attributes.System.Shell.Options.Muster} {
		if len(raw) == 0 {
			continue
		}
		if err := json.Unmarshal(raw, &a); err != nil {
			return a, fmt.Errorf("%w: %.80q: muster.image, muster.bind and muster.ready are strings", jobhooks.ErrImage, raw)
		}
	}
	return a, nil
}

// Instance says whether the job is a Flux of its own: flux batch and flux alloc.
func (s *Spec) Instance() bool {
	if len(s.Tasks) != 1 || len(s.Tasks[0].Command) < 2 {
		return false
	}
	c := s.Tasks[0].Command
	return path.Base(c[0]) == "flux" && (c[1] == "broker" || c[1] == "start")
}

// Script returns the script of a flux batch. Other jobs have none.
func (s *Spec) Script() (script string, ok bool) {
	script, ok = s.Attributes.System.Files.Script.Data.(string)
	return script, ok && s.Instance()
}

// Resources are what hooks read of an R: the job's ranks and their hosts, in the same order.
type Resources struct {
	Execution struct {
		Lite []struct {
			Rank string `json:"rank"`
		} `json:"R_lite"`
		Nodes []string `json:"nodelist"`
	} `json:"execution"`
}

// ranks are the job's ranks in the instance, in the order of the nodes.
func (r *Resources) ranks() (all []int, err error) {
	for _, l := range r.Execution.Lite {
		for part := range strings.SplitSeq(l.Rank, ",") {
			from, to, isRange := strings.Cut(part, "-")
			if !isRange {
				to = from
			}
			lo, err1 := strconv.Atoi(from)
			hi, err2 := strconv.Atoi(to)
			if err1 != nil || err2 != nil || lo < 0 || hi < lo || hi-lo >= hostlist.MaxHosts-len(all) {
				return nil, fmt.Errorf("%w: ranks %.40q", jobhooks.ErrEnvironment, l.Rank)
			}
			for n := lo; n <= hi; n++ {
				all = append(all, n)
			}
		}
	}
	slices.Sort(all)
	return all, nil
}

// hosts are the job's hosts, each once, and the one with a number. One host may run several brokers, in tests.
func (r *Resources) hosts(number int) (hosts []string, here string, err error) {
	var all []string
	for _, list := range r.Execution.Nodes {
		names, err := hostlist.ExpandAll(list)
		if err != nil {
			return nil, "", fmt.Errorf("%w: nodes of the job: %w", jobhooks.ErrEnvironment, err)
		}
		all = append(all, names...)
	}
	if number < 0 || number >= len(all) {
		return nil, "", fmt.Errorf("%w: node %d of a job on %d", jobhooks.ErrEnvironment, number, len(all))
	}
	seen := map[string]bool{}
	for _, h := range all {
		if !seen[h] {
			seen[h] = true
			hosts = append(hosts, h)
		}
	}
	return hosts, all[number], nil
}

// Place adds to a job where it runs: rank is that of this host's broker.
func Place(j *jobhooks.Job, r Resources, rank int) error {
	ranks, err := r.ranks()
	if err == nil {
		j.Hosts, j.Here, err = r.hosts(slices.Index(ranks, rank))
	}
	return err
}

// Hook is what the environment of any hook says: which job, and whose.
func Hook(env func(string) string) (jobhooks.Job, error) {
	j := jobhooks.Job{Scheduler: "flux"}
	id, err := ParseID(env("FLUX_JOB_ID"))
	if err != nil {
		return j, err
	}
	j.ID = id.String()
	uid, err := strconv.ParseUint(env("FLUX_JOB_USERID"), 10, 32)
	if err != nil {
		return j, fmt.Errorf("%w: FLUX_JOB_USERID is %.40q", jobhooks.ErrEnvironment, env("FLUX_JOB_USERID"))
	}
	j.UID = uint32(uid)
	return j, nil
}

// Tell says a verdict on a job: what to run (after "flux"), and the exit code of the prolog. Only a broken node fails: Flux drains it, and fails
// the job. What may go away by itself is not told: Flux has no queueing again, and the job's first step tries longer.
func Tell(j jobhooks.Job, v jobhooks.Verdict, message string) (run []string, fail int) {
	switch v {
	case jobhooks.Hold:
		return []string{"job", "raise", "--type=muster", "--severity=0", "--message=" + message, j.ID}, 0
	case jobhooks.Broken:
		return nil, 1
	}
	return nil, 0
}
