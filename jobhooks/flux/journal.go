package flux

import (
	_ "embed"

	"github.com/muster-hpc/muster/jobhooks"
)

// Journal is a program for "flux python -c" that prints one line for each job as it is submitted. For a job with muster's options,
// it prints two more lines, with "event" set to "alloc" and "clean". ParseShell reads these lines. Flux's job manager sends the
// underlying events only to the instance owner.
//
//go:embed journal.py
var Journal string

// ParseSubmitted parses a line printed by Journal, and returns the job with its user's options. It can fail with ErrNoImage or ErrImage.
//
// Deprecated: Use ParseShell and Spec.Options, which know all container options.
func ParseSubmitted(line []byte, parse func(string) error) (j jobhooks.Job, err error) {
	s, err := ParseShell(line) // it has the same jobid and jobspec
	if err != nil {
		return j, err
	}
	j = jobhooks.Job{Scheduler: "flux", ID: s.Job.String()}
	a, err := s.Spec.Ask()
	if err != nil {
		return j, err
	}
	return j, Want(&j, a, parse)
}
