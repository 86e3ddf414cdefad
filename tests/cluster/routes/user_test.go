package routes

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	hostsetup "github.com/muster-hpc/muster/tests/internal/site"
)

// A user is the Unix account under which a test case runs its jobs.
type user struct {
	id   int
	home string
}

// cacheDir returns the directory of the user's cache on each node.
func (u user) cacheDir() string { return fmt.Sprint(localDisk, "/muster-", u.id) }

// command returns a command that runs a script on a host as the given user, outside of any job.
func (s *site) command(u user, h *lab.Host, script string) *exec.Cmd {
	id := strconv.Itoa(u.id)
	cmd := h.Command("setpriv", "--reuid", id, "--regid", id, "--clear-groups", "sh", "-ec", `cd "$HOME"; `+script)
	cmd.Env = slices.Concat(s.env, []string{"HOME=" + u.home, "TMPDIR=" + localDisk, "APPTAINER_NOHTTPS=1", "APPTAINER_DIR=" + s.apptainer})
	cmd.Env = append(cmd.Env, "GOMAXPROCS="+nodeCores)
	if u.id != 0 {
		// Give each node its own cache. By default, muster puts the cache in the home directory if that directory is on a local file
		// system. Here the home directory is local, but all simulated nodes share it, so they would also share the cache.
		cmd.Env = append(cmd.Env, "MUSTER_STORE_DIR="+u.cacheDir())
	}
	return cmd
}

// run runs a script on a host as the given user, and returns its output.
func (s *site) run(u user, h *lab.Host, script string) (string, error) {
	out, err := hostsetup.Output(s.command(u, h, script))
	if err != nil {
		err = fmt.Errorf("%s: %s: %w: %s", h.Name, script, err, out)
	}
	return strings.TrimSpace(out), err
}

// mustRun runs a script on a host as the cell's user, and returns its output.
func (c *cell) mustRun(h *lab.Host, script string) string {
	out, err := c.site.run(c.user, h, script)
	c.must(err)
	return out
}

// become makes the cell run its commands as another user until restore is called.
func (c *cell) become(other user) (restore func()) {
	own := c.user
	c.user = other
	return func() { c.user = own }
}

// A process describes a Linux process that the cell's user runs on a node, as read from /proc.
type process struct {
	host        *lab.Host
	pid, parent string // IDs in the node's PID namespace
	name        string
	isMuster    bool
	threads     int
	cpus        string // the CPUs on which it may run
}

// processes returns the processes that the cell's user has started on a host.
func (c *cell) processes(h *lab.Host) (all []process) {
	if c.user.id == 0 { // root's processes include the daemons that all cells share
		return nil
	}
	proc := rootOf(h) + "/proc/"
	entries, err := os.ReadDir(proc)
	c.must(err)
	for _, e := range entries {
		if e.Name()[0] > '9' {
			continue
		}
		status := readFile(proc + e.Name() + "/status")
		field := func(name string) string {
			_, rest, _ := strings.Cut("\n"+status, "\n"+name+":\t")
			return rest[:max(0, strings.IndexAny(rest, "\t\n"))]
		}
		if field("Uid") != strconv.Itoa(c.user.id) || strings.HasPrefix(field("State"), "Z") {
			continue
		}
		program, _ := os.Readlink(proc + e.Name() + "/exe")
		threads, _ := strconv.Atoi(field("Threads"))
		all = append(all, process{
			host: h, pid: e.Name(), parent: field("PPid"), name: field("Name"), threads: threads, cpus: field("Cpus_allowed_list"),
			isMuster: strings.Contains(filepath.Base(program), "muster") || strings.HasPrefix(program, "/usr/lib/muster/"),
		})
	}
	return all
}

// killOrphans kills the user's orphaned processes and their descendants. At a real site, the scheduler finds and kills orphans through
// the step's cgroup. The lab's schedulers use no cgroups, and would leave the orphans running.
func (c *cell) killOrphans() {
	for _, h := range c.hosts {
		c.await("the end of the job's processes", func() bool {
			var orphans []string
			for _, p := range c.processes(h) {
				if p.parent == "1" {
					orphans = append(orphans, p.pid)
				}
			}
			if len(orphans) > 0 {
				// Killing these processes orphans their children, which the next iteration kills.
				_, _ = c.site.run(c.user, h, "kill -KILL "+strings.Join(orphans, " "))
			}
			return len(orphans) == 0
		})
	}
}
