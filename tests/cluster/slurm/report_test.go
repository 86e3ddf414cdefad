package slurm_test

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// reports holds what 'muster report' says of the nodes' prologs against slurmd's own log, by the same clock. What a report left out it would leave out
// always; a busy machine lets time pass between the two now and then, so each beginning and end has a few jobs to agree in.
func (c *cluster) reports(ref string) {
	const within, jobs = 50 * time.Millisecond, 8
	off := map[string]time.Duration{} // the least so far, by host and event
	for range jobs {
		id, out := c.batch("#SBATCH -N4 --image-host-script --image="+ref, "true")
		c.finished(id, out)
		text, err := c.Muster(c.Nodes[1], "report", "--json", "slurm-"+id)
		c.must(err)
		var all []report.Report
		c.must(json.Unmarshal([]byte(text), &all))
		if len(all) != 1 || len(all[0].Hosts) != len(c.Nodes) {
			c.t.Fatalf("report of job %s: %s", id, text)
		}
		for i, h := range c.Nodes {
			p := all[0].Hosts[i].Prolog
			if p == nil {
				c.t.Fatalf("nothing of %s's prolog: %s", h.Name, text)
			}
			began, ended := c.prologOf(h, id)
			for event, x := range map[string]struct {
				said float64
				log  time.Time
			}{"beginning": {p.Began, began}, "end": {p.Ended, ended}} {
				d := all[0].Began.Add(time.Duration(x.said * 1e9)).Sub(x.log).Abs()
				if least, ok := off[h.Name+"'s "+event]; !ok || d < least {
					off[h.Name+"'s "+event] = d
				}
			}
		}
		if slices.Max(slices.Collect(maps.Values(off))) <= within {
			break
		}
	}
	c.t.Log("apart:", off)
	if slices.Max(slices.Collect(maps.Values(off))) > within {
		c.t.Errorf("the report and slurmd's log differ by more than %v", within)
	}
}

// prologOf is when a job's prolog began and ended on a node, as its slurmd has it.
func (c *cluster) prologOf(h *lab.Host, id string) (began, ended time.Time) {
	c.t.Helper()
	log, err := os.ReadFile(filepath.Join(h.Dir, "slurmd.log"))
	c.must(err)
	for line := range strings.Lines(string(log)) {
		if len(line) < 25 || line[0] != '[' {
			continue
		}
		at, err := time.ParseInLocation("2006-01-02T15:04:05.000", line[1:24], time.Local)
		switch {
		case err != nil:
		case strings.Contains(line, "Start processing RPC: REQUEST_LAUNCH_PROLOG"):
			began = at
		case strings.Contains(line, "prolog success rc:0 output:muster: job "+id+":"):
			return began, at
		}
	}
	c.t.Fatalf("%s: the log says nothing of job %s's prolog: %s", h.Name, id, log[max(0, len(log)-3000):])
	return
}
