package routes

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// leftovers lists what the cell's jobs have left behind, apart from caches and the records for 'muster report'. It checks all compute
// nodes of the site, including nodes that were not allocated to the jobs.
func (c *cell) leftovers(jobs []*job) (left []string) {
	// Other test cases use the same nodes. Recognize this test case's leftovers by its name, its UID and its job IDs.
	names := []string{c.name}
	if c.user.id != 0 {
		names = append(names, fmt.Sprintf(`user_id=%d\b`, c.user.id))
	}
	for _, j := range jobs {
		names = append(names, `(slurm|flux)-`+regexp.QuoteMeta(strings.Replace(j.id(), "ƒ", "f", 1))+`\b`)
	}
	isOwn := regexp.MustCompile(strings.Join(names, "|")).MatchString

	for _, h := range c.site.nodes {
		found := func(kind, name string) { left = append(left, h.Name+" has the "+kind+" "+name) }
		for _, p := range c.processes(h) {
			found("process", p.name)
		}
		for mount := range strings.Lines(readFile(fmt.Sprintf("/proc/%d/mounts", h.PID()))) {
			if isOwn(mount) {
				found("mount", strings.Fields(mount)[1])
			}
		}
		for _, path := range c.files(h, "/run/muster/jobs/*", "/run/muster/mounts/*") {
			if isOwn(path) {
				found("file", path)
			}
		}
		for _, path := range c.files(h, localDisk+"/*", "/dev/shm/*") {
			isBrokers := strings.HasPrefix(path, localDisk+"/flux-") // Flux leaves its broker's files when it kills a batch job
			// Ignore the mount points that mountCommand's script creates, because the scheduler may kill the script before its cleanup.
			isScripts := strings.HasPrefix(path, localDisk+"/mountpoint.")
			if c.owns(h, path) && !isBrokers && !isScripts && !strings.HasPrefix(path, c.user.cacheDir()) {
				found("temporary file", path)
			}
		}
		for _, j := range c.agentJobs(h) {
			if isOwn(j.Job+" "+j.Image) || c.user.id != 0 && j.UID == int64(c.user.id) {
				found("staged job", fmt.Sprintf("%q of %s", j.Job, j.Image))
			}
		}
	}
	return left
}

// rootOf returns the path through which the test process can access the root directory of node h.
func rootOf(h *lab.Host) string { return fmt.Sprintf("/proc/%d/root", h.PID()) }

// files returns the paths on a host that match one of the patterns.
func (c *cell) files(h *lab.Host, patterns ...string) (paths []string) {
	for _, pattern := range patterns {
		matches, err := filepath.Glob(rootOf(h) + pattern)
		c.must(err)
		for _, match := range matches {
			paths = append(paths, strings.TrimPrefix(match, rootOf(h)))
		}
	}
	return paths
}

// owns reports whether a file on a host belongs to the cell's user. It always returns false if the user is root.
func (c *cell) owns(h *lab.Host, path string) bool {
	info, err := os.Lstat(rootOf(h) + path)
	return err == nil && c.user.id != 0 && int(info.Sys().(*syscall.Stat_t).Uid) == c.user.id
}

// agentJobs returns every job that is staged on a host's agent, regardless of the job's owner.
func (c *cell) agentJobs(h *lab.Host) []control.JobStatus {
	if !c.agents {
		return nil
	}
	out, err := c.site.run(root, h, "muster status --json")
	c.must(err)
	var status control.Status
	c.must(json.Unmarshal([]byte(out), &status))
	return status.Jobs
}
