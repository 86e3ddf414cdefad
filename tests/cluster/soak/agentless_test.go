package soak

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// scratch is a user's directory on a host's disk.
func scratch(h *lab.Host, u *user) string { return filepath.Join(h.Dir, u.name) }

func userCache(h *lab.Host, u *user) string { return filepath.Join(scratch(h, u), "store") }

// allowUserMounts gives the hosts what real nodes have: each other's names, the users' accounts, and an accessible /dev/fuse.
func (s *site) allowUserMounts() {
	hosts, accounts := "127.0.0.1 localhost\n", "root:x:0:0::/root:/bin/sh\n"
	for _, h := range s.Hosts {
		hosts += fmt.Sprintln(h.IP(), h.Name)
	}
	for _, u := range users {
		accounts += fmt.Sprintf("%s:x:%d:%[2]d::%s:/bin/sh\n", u.name, u.uid, s.home(u))
	}
	s.must(os.WriteFile(s.Dir+"/hosts", []byte(hosts), 0o644))
	s.must(os.WriteFile(s.Dir+"/passwd", []byte(accounts), 0o644))
	for _, h := range s.Hosts {
		out, err := h.Command("sh", "-ec", `cd "$0"; mount --bind hosts /etc/hosts; mount --bind passwd /etc/passwd
			mkdir -p dev; mount -t tmpfs none dev; mknod -m 666 dev/fuse c 10 229; mount --bind dev/fuse /dev/fuse`, s.Dir).CombinedOutput()
		if err != nil {
			s.t.Fatalf("on %s: %v: %s", h.Name, err, out)
		}
		for _, u := range users {
			s.must(os.Mkdir(scratch(h, u), 0o700))
			s.must(os.Chown(scratch(h, u), u.uid, u.uid))
		}
	}
}

// stepEnvironment is that of a Slurm step's task on a node without an agent.
func stepEnvironment(h *lab.Host, j job) []string {
	var names []string
	for _, h := range j.hosts {
		names = append(names, h.Name)
	}
	return []string{
		"SLURM_JOB_ID=" + j.name, "SLURM_STEP_ID=0", "SLURM_STEP_NODELIST=" + strings.Join(names, ","), "SLURMD_NODENAME=" + h.Name,
		"MUSTER_AGENT_SOCKET=" + h.Dir + "/none", "MUSTER_STORE_DIR=" + userCache(h, j.user), "MUSTER_STORE_QUOTA=" + quota,
		"XDG_CONFIG_HOME=", "XDG_STATE_HOME=", "XDG_RUNTIME_DIR=",
	}
}

// runWithoutAgents runs tasks that mount the image themselves. None waits for the others before it unmounts.
func (s *site) runWithoutAgents(j job) {
	var tasks sync.WaitGroup
	for _, h := range j.hosts {
		tasks.Go(func() { s.mountAndRead(j, h) })
	}
	tasks.Wait()
}

func (s *site) mountAndRead(j job, h *lab.Host) {
	began, mount := time.Now(), filepath.Join(scratch(h, j.user), j.name)
	_, stderr, code := s.muster(h, j, "mount", s.ref(j.image), mount)
	s.logf("%s: %s of %s on %s, one of %d without agents: exit %d %s", j.name, j.image.name, j.user.name, h.Name, len(j.hosts), code, stderr)
	if !s.started(j, code, stderr) {
		return
	}
	s.count("tasks without agents", 1)
	s.userMounts.Store(mount, nil)
	s.task(j, h, mount, began)
	s.userMounts.Delete(mount)
	_, stderr, code = s.muster(h, j, "umount", mount)
	s.logf("%s: unmounted on %s", j.name, h.Name)
	// A mount whose server cannot restart on a damaged table unmounts itself.
	ended := s.exposed.harmed(j, mount, began) && strings.Contains(stderr, "no muster mount")
	if code != 0 && !ended {
		s.t.Errorf("%s: umount on %s: exit %d: %s", j.name, h.Name, code, stderr)
	}
}
