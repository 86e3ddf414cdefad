package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/peer"
)

const (
	agentTimeout  = 15 * time.Second
	expiryWarning = 30 * 24 * time.Hour
	maxClockSkew  = 5 * time.Second // more than synchronised clocks differ, less than MUNGE and certificates tolerate
	minOpenFiles  = 8192            // for an agent with many peers and blobs
)

// expectsAgent reports whether this node has an agent's configuration, keys or socket.
func (d *doctor) expectsAgent() bool {
	for _, path := range []string{cmp.Or(d.ConfigFile, config.DefaultFile), d.Config.Cluster.Keys, d.Config.Agent.Socket} {
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
			return true
		}
	}
	return false
}

func (d *doctor) certificate() {
	const enroll = "run 'muster setup node' or 'muster agent join', or copy the keys from 'muster agent init'"
	id, err := peer.LoadIdentity(d.Config.Cluster.Keys)
	switch {
	case errors.Is(err, fs.ErrPermission):
		d.add(warn, "keys", asRoot, "%v", err)
		return
	case err != nil:
		d.add(fail, "keys", enroll, "%v", err)
		return
	}
	d.node = id.Name()
	switch left, issuer := time.Until(id.Expires()), d.Config.Cluster.Issuer; {
	case left < 0:
		d.add(fail, "keys", enroll, "the certificate of %s expired at %s", d.node, id.Expires().UTC().Format(time.RFC3339))
	case issuer != "" && time.Since(id.RenewAt()) > time.Hour:
		d.add(warn, "keys", "check muster-issuer on "+issuer, "the certificate of %s was not renewed, and expires in %v", d.node, left.Round(time.Minute))
	case issuer == "" && left < expiryWarning:
		d.add(warn, "keys", enroll, "the certificate of %s expires in %d days", d.node, int(left.Hours()/24))
	default:
		d.ok("keys", "the certificate of %s is valid until %s", d.node, id.Expires().UTC().Format(time.DateOnly))
	}
	if name := d.Config.Agent.Name; name != "" && name != d.node {
		d.add(fail, "keys", "leave agent.name empty, or "+enroll, "agent.name is %s, but the certificate is for %s", name, d.node)
	}
}

func (d *doctor) backgroundWork() {
	const remedy = "remove the setting; agent.busy-cpu and agent.busy-bandwidth protect running jobs"
	if !d.Config.Agent.FetchOn {
		d.add(warn, "background", remedy, "agent.fetch-on is false: jobs depend on the registry for as long as they run")
	}
	if !d.Config.Agent.ServeOthers {
		d.add(warn, "background", remedy, "agent.serve-others is false: other jobs pull from the registry while this node is busy")
	}
}

func (d *doctor) agent(ctx context.Context) {
	const start = "systemctl enable --now muster-agent, and see 'journalctl -u muster-agent'"
	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()
	c, err := control.Dial(d.Config.Agent.Socket)
	if err != nil {
		d.add(fail, "agent", start, "%v", err)
		return
	}
	s, err := c.Status(ctx, control.StatusRequest{Clocks: true})
	if err != nil {
		_ = c.Close()
		d.add(fail, "agent", start, "%v", err)
		return
	}
	d.client = c
	switch {
	case s.Draining:
		d.add(warn, "agent", start, "the agent is shutting down")
	case s.Node != nil && s.Node.Fault != nil:
		d.add(fail, "agent", "see 'muster health' and 'journalctl -u muster-agent'", "the agent cannot stage images: %s", s.Node.Fault.Text)
	case s.Version != d.Version:
		d.add(warn, "agent", restartAgent, "the agent is muster %s, but this is %s", s.Version, d.Version)
	case d.node != "" && s.Host != d.node:
		d.add(fail, "agent", "restart the agent", "the agent runs as %s, but the certificate is for %s", s.Host, d.node)
	default:
		d.ok("agent", "%s answers on %s, up %s, %d other agents known", s.Host, d.Config.Agent.Socket, s.Up.Round(time.Second), max(0, len(s.Peers)-1))
	}
	d.clockSkew(s.Clocks)
	if os.Geteuid() == 0 {
		d.userAccess()
	}
	d.openFileLimit()
}

// settingsInEffect compares the configuration file with what the agent, the hooks and the steps use.
func (d *doctor) settingsInEffect() {
	if _, err := config.Load(d.ConfigFile, nil); err != nil {
		d.add(warn, "settings", "correct the entry", "%v", err)
	}
	file, _, err := config.LoadTolerant(d.ConfigFile, nil)
	effective, _, err2 := config.LoadEffective(d.ConfigFile, nil)
	changed := service.Changed(file, effective)
	if err != nil || err2 != nil || len(changed) == 0 {
		return
	}
	remedy := "systemctl reload muster-agent"
	if slices.ContainsFunc(changed, func(key string) bool { return !slices.Contains(service.Reloadable, key) }) {
		remedy = "systemctl restart muster-agent; mounts are kept"
	}
	d.add(warn, "settings", remedy, "the agent and its jobs do not use the file's %s", strings.Join(changed, ", "))
}

// clockSkew compares this node's clock with its peers'.
func (d *doctor) clockSkew(clocks []control.Clock) {
	var skewed []string
	for _, c := range clocks {
		direction := "ahead"
		if c.Ahead < 0 {
			direction = "behind"
		}
		if c.Ahead.Abs() > maxClockSkew {
			skewed = append(skewed, fmt.Sprintf("%s is %v %s", c.Host, c.Ahead.Abs().Round(time.Second), direction))
		}
	}
	const remedy, effect = "run chrony or systemd-timesyncd on ", ", which breaks certificates, tokens and MUNGE: %s"
	switch {
	case len(skewed) == 0:
	case len(skewed) == len(clocks) && len(skewed) > 1:
		d.add(fail, "clock", remedy+"this node", "this node's clock is wrong"+effect, strings.Join(skewed, ", "))
	default:
		d.add(warn, "clock", remedy+"all nodes", "clocks differ"+effect, strings.Join(skewed, ", "))
	}
}

// othersLack returns the chmod command that lets other users reach path and use it with perm (0 to 7), or "".
func othersLack(path string, perm fs.FileMode) string {
	if st, err := os.Stat(path); err == nil && st.Mode()&perm != perm {
		return "chmod o+" + strings.ReplaceAll(perm.String(), "-", "") + " " + path
	}
	if parent := filepath.Dir(path); parent != path {
		return othersLack(parent, 0o001)
	}
	return ""
}

// userAccess checks permissions that root would not miss.
func (d *doctor) userAccess() {
	socket := d.Config.Agent.Socket
	for path, perm := range map[string]fs.FileMode{socket: 0o006, cmp.Or(d.ConfigFile, config.DefaultFile): 0o004} {
		if chmod := othersLack(path, perm); chmod != "" {
			d.add(fail, "socket", chmod, "users cannot access %s: their tasks cannot enter an image", path)
			return
		}
	}
	for _, dir := range []string{d.Config.Agent.Mounts, d.Config.Hooks.Jobs} {
		if _, err := unix.Getxattr(config.NearestExisting(dir), "system.posix_acl_access", nil); errors.Is(err, unix.EOPNOTSUPP) {
			d.add(fail, "socket", "choose a directory on tmpfs or on a local disk with ACLs",
				"%s: the file system has no ACLs, which give a job's user access", dir)
			return
		}
	}
	d.ok("socket", "the permissions of %s admit all users, and jobs' directories support ACLs", socket)
}

func (d *doctor) openFileLimit() {
	var limit unix.Rlimit
	conn, err := net.DialTimeout("unix", d.Config.Agent.Socket, agentTimeout)
	if err == nil {
		agent, _ := control.AtOtherEnd(conn)
		err = errors.Join(conn.Close(), unix.Prlimit(int(agent.PID), unix.RLIMIT_NOFILE, nil, &limit))
	}
	switch {
	case err != nil:
		d.add(note, "limits", asRoot, "the agent's open file limit: %v", err)
	case limit.Max < minOpenFiles:
		d.add(warn, "limits", "set LimitNOFILE=65536 in the agent's unit", "the agent may open %d files, but large jobs need %d", limit.Max, minOpenFiles)
	default:
		d.ok("limits", "the agent may open %d files", limit.Max)
	}
}
