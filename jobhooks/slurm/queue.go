package slurm

import (
	"bytes"
	"encoding/json"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// Resumed are the jobs that nodes are started for, by what is in SLURM_RESUME_FILE when Slurm calls ResumeProgram.
func Resumed(file []byte) (jobs []jobhooks.Job, err error) {
	var f struct {
		Jobs []struct {
			ID uint32 `json:"job_id"`
		} `json:"jobs"`
	}
	if err := json.Unmarshal(file, &f); err != nil {
		return nil, fmt.Errorf("%w: SLURM_RESUME_FILE: %w", jobhooks.ErrEnvironment, err)
	}
	for _, j := range f.Jobs {
		jobs = append(jobs, jobhooks.Job{Scheduler: "slurm", ID: strconv.FormatUint(uint64(j.ID), 10)})
	}
	return jobs, nil
}

// Queue asks for the jobs that wait, for Planned. SLURM_TIME_FORMAT has to be %s. What users write comes last in a line, and every line begins with
// mark, which they cannot know.
func Queue(mark string) Command {
	return Command{"squeue", "--noheader", "--states=PENDING", "--format=" + mark + " %A %F %U %G %S %Y %k"}
}

// Planned are the jobs that Slurm means to start before a moment, where it has chosen nodes for them and they ask for an image. out is what Queue's
// command said, environment what the controller keeps of a batch job's: there an --image is to be seen, while squeue shows comments only.
func Planned(mark, out string, before time.Time, environment func(id string) []byte, parse func(string) error) (jobs []jobhooks.Job) {
	for line := range strings.Lines(out) {
		f := strings.SplitN(strings.TrimSuffix(line, "\n"), " ", 8)
		if len(f) < 8 || f[0] != mark {
			continue
		}
		var n [4]uint64 // job, array or job, uid, gid
		var err error
		for i := range n {
			if n[i], err = strconv.ParseUint(f[1+i], 10, 32); err != nil {
				break
			}
		}
		start, never := strconv.ParseInt(f[5], 10, 64)
		if err != nil || never != nil || !time.Unix(start, 0).Before(before) {
			continue
		}
		hosts, err := hostlist.ExpandAll(f[6])
		if err != nil || len(hosts) == 0 || f[6] == "(null)" {
			continue
		}
		j := jobhooks.Job{Scheduler: "slurm", ID: f[1], Whole: f[1], UID: uint32(n[2]), GID: uint32(n[3]), Hosts: hosts}
		if j.Image = savedImage(environment(f[2])); j.Image == "" {
			j.Image = jobhooks.CommentImage(f[7])
		}
		if j.Image != NoImage && jobhooks.CheckImageOrFile(j.Image, parse) == nil {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// savedImage is what the plug-in has put into a batch job's environment. The file is a count and strings that end in 0.
func savedImage(environment []byte) string {
	for e := range bytes.SplitSeq(environment, []byte{0}) {
		if image, ok := bytes.CutPrefix(e, []byte("SLURM_SPANK_"+VarImage+"=")); ok {
			return string(image)
		}
	}
	return ""
}

// SavedEnvironment is the file where the controller keeps the environment of a batch job that waits.
func SavedEnvironment(conf []byte, id string) string {
	return filepath.Join(Setting(conf, "StateSaveLocation"), "hash."+id[len(id)-1:], "job."+id, "environment")
}
