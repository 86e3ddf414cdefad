// Package slurm brings up a real Slurm on the hosts of a lab (tests/cluster/lab): slurmctld on the first, slurmd and an agent on each of the
// others, munge between them, and muster put in by 'muster install slurm'.
//
//  1. All hosts share the machine's file system, so the cluster's files (slurm.conf, plug-in, scripts, munge's key) are in one directory.
//     What each has for itself, its agent's configuration and the notes of its hooks, is beneath one path that is another directory in
//     each host's mount namespace.
//  2. Every host has an /etc/hosts and an /etc/passwd of the lab's, with the users that jobs run as.
//  3. The daemons are processes of their hosts: they end with the lab, however it ends.
//
// Packages: slurmctld, slurmd, slurm-client, munge (tests/setup). The plug-in is built with cc against libslurm-dev.
package slurm

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// A User is somebody whom jobs run as. The number is also that of the group.
type User struct {
	Name string
	ID   int
	Home string
}

// A Cluster is a Slurm. Close ends it.
type Cluster struct {
	*lab.Lab
	Ctl   *lab.Host
	Nodes []*lab.Host
	Users []User

	etc    string // slurm.conf and the like
	here   string // another directory on each host
	muster string
	plugin string
	set    map[string]string
	cloud  int
	slurm  Installation
}

// Options say what a cluster is made of.
type Options struct {
	Nodes int
	Slurm Installation
	// Bare leaves muster to the test: nothing is installed, no agent runs, and each host is isolated (site.Isolate).
	Bare bool
	// Configless has the nodes of a bare cluster get their configuration from the controller.
	Configless bool
	// SlurmAuth has a bare cluster use auth/slurm, and run no munged.
	SlurmAuth bool
	// SlurmUser runs slurmctld as the account slurm instead of root.
	SlurmUser bool
	Dir       string
	Muster    string // the program, readable for everybody
	Plugin    string // the directory that BuildPlugin has filled
	Conf      string // lines for slurm.conf, before muster's own
	// Files are written beside slurm.conf. In both, and in Set, @DIR@ is the lab's directory, and @DIR@/here another one on each node.
	Files map[string]string
	// Set are settings of the agents and hooks, by key.
	Set map[string]string
	// Cloud is how many nodes, the last ones, are off until Slurm wants them: Conf has a ResumeProgram.
	Cloud int
	// Memory has what real hosts keep below /run, mounts and the notes of hooks, in memory. Only the host sees it then, and not who runs the lab.
	Memory bool
	// Rates of the links, Mbit/s; 0: not limited.
	Rate, OriginRate int
	// Upstream, if set, serves the nodes' registry requests in place of docker-registry.
	Upstream http.Handler
}

// New brings a cluster up: all nodes idle, all agents answering.
func New(ctx context.Context, o Options) (_ *Cluster, err error) {
	for _, tool := range []string{"slurmctld", "slurmd", "srun", "munged", "setpriv"} {
		if _, err := exec.LookPath(tool); err != nil {
			return nil, fmt.Errorf("%w: tests/setup installs slurmctld, slurmd, slurm-client and munge", err)
		}
	}
	l, err := lab.New(ctx, lab.Options{Hosts: o.Nodes + 1, Rate: o.Rate, OriginRate: o.OriginRate, Binary: o.Muster, Dir: o.Dir, Upstream: o.Upstream})
	if err != nil {
		return nil, err
	}
	c := &Cluster{
		Lab: l, Ctl: l.Hosts[0], Nodes: l.Hosts[1:], etc: filepath.Join(l.Dir, "etc"), here: filepath.Join(l.Dir, "here"), muster: o.Muster,
		plugin: filepath.Join(o.Plugin, o.Slurm.Name), slurm: o.Slurm, set: o.Set, cloud: o.Cloud,
	}
	defer func() {
		if err != nil { // nothing else is left to look at
			for _, log := range []string{"slurmctld.out", "slurmd.out", "slurmd.log", "agent.log", "munged.out"} {
				err = fmt.Errorf("%w\n%s", err, c.Logs(log, 1500))
			}
			c.Close()
		}
	}()
	if err := os.MkdirAll(filepath.Join(l.Dir, "home"), 0o755); err != nil {
		return nil, err
	}
	for i, name := range []string{"ada", "bob"} {
		u := User{name, 4711 + i, filepath.Join(l.Dir, "home", name)}
		if err := errors.Join(os.MkdirAll(u.Home, 0o700), os.Chown(u.Home, u.ID, u.ID)); err != nil {
			return nil, err
		}
		c.Users = append(c.Users, u)
	}
	for _, d := range []string{c.etc, c.here, filepath.Join(l.Dir, "munge"), filepath.Join(l.Dir, "state")} {
		if err := os.MkdirAll(d, 0o755); err != nil {
			return nil, err
		}
	}
	if err := c.hostFiles(o); err != nil {
		return nil, err
	}
	if err := c.configure(o); err != nil {
		return nil, err
	}
	if err := c.startDaemons(ctx, o); err != nil {
		return nil, err
	}
	return c, nil
}

// hostFiles gives every host the lab's names and users, and its own directory at the common path.
func (c *Cluster) hostFiles(o Options) error {
	hosts := "127.0.0.1 localhost\n"
	for _, h := range c.Hosts {
		hosts += h.IP() + " " + h.Name + "\n"
	}
	files := map[string]string{"hosts": hosts}
	for _, f := range []string{"passwd", "group"} {
		b, err := os.ReadFile("/etc/" + f)
		if err != nil {
			return err
		}
		files[f] = string(b)
	}
	for _, u := range c.Users {
		files["passwd"] += fmt.Sprintf("%s:x:%d:%d::%s:/bin/bash\n", u.Name, u.ID, u.ID, u.Home)
		files["group"] += fmt.Sprintf("%s:x:%d:\n", u.Name, u.ID)
	}
	for f, text := range files {
		if err := os.WriteFile(filepath.Join(c.etc, f), []byte(text), 0o644); err != nil {
			return err
		}
	}
	for _, h := range c.Hosts {
		script := "set -e\n" + c.slurm.mounts()
		if o.Bare {
			if err := site.Isolate(h, c.slurm.Root); err != nil {
				return err
			}
			script = "set -e\nmkdir -m 755 /run/munge; ln -s " + c.here + "/munge /run/munge/munge.socket.2\n"
		}
		if o.Memory {
			script += fmt.Sprintf("cd %s; for d in jobs mounts; do mkdir $d; mount -t tmpfs -o mode=711 run $d; done\n", h.Dir)
		}
		script += fmt.Sprintf("mount --rbind %s %s\n", h.Dir, c.here)
		for f := range files {
			script += fmt.Sprintf("mount --bind %s /etc/%s\n", filepath.Join(c.etc, f), f)
		}
		if out, err := h.Command("sh", "-c", script).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", h.Name, err, out)
		}
	}
	return nil
}

// AddUser creates an account with a home directory, on all hosts of a running cluster.
func (c *Cluster) AddUser(name string, id int) (User, error) {
	u := User{name, id, filepath.Join(c.Dir, "home", name)}
	// Each host has these two files mounted in its /etc, so they must be changed in place.
	const script = `install -d -m 700 -o $2 -g $2 "$3"; echo "$1:x:$2:$2::$3:/bin/bash" >>"$0/passwd"; echo "$1:x:$2:" >>"$0/group"`
	out, err := exec.Command("sh", "-ec", script, c.etc, name, strconv.Itoa(id), u.Home).CombinedOutput()
	if err != nil {
		return User{}, fmt.Errorf("adding the user %s: %w: %s", name, err, out)
	}
	return u, nil
}

// configure writes slurm.conf, and has muster install itself into it.
func (c *Cluster) configure(o Options) error {
	var names []string
	nodes := ""
	for i, h := range c.Nodes {
		names = append(names, h.Name)
		state := "UNKNOWN"
		if i >= len(c.Nodes)-c.cloud {
			state = "CLOUD"
		}
		nodes += fmt.Sprintf("NodeName=%s NodeAddr=%s CPUs=4 RealMemory=2000 State=%s\n", h.Name, h.IP(), state)
	}
	fill := strings.NewReplacer("@DIR@", c.Dir, "@CTL@", c.Ctl.Name, "@IP@", c.Ctl.IP(), "@NODES@", strings.Join(names, ","))
	conf := fill.Replace(`ClusterName=lab
SlurmctldHost=@CTL@(@IP@)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket=@DIR@/here/munge
CredType=cred/munge
StateSaveLocation=@DIR@/state
SlurmdSpoolDir=@DIR@/%n/spool
TmpFS=@DIR@/%n/tmp
SlurmctldPidFile=@DIR@/slurmctld.pid
SlurmdPidFile=@DIR@/%n/slurmd.pid
SlurmctldLogFile=@DIR@/slurmctld.log
SlurmdLogFile=@DIR@/%n/slurmd.log
SlurmctldDebug=verbose
SlurmdDebug=debug2
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=nohold_on_prolog_fail,sched_interval=1,bf_interval=1,batch_sched_delay=0
MpiDefault=none
SwitchType=switch/none
SlurmdParameters=config_overrides
ReturnToService=2
SlurmctldTimeout=120
SlurmdTimeout=120
InactiveLimit=0
KillWait=5
PlugStackConfig=@DIR@/etc/plugstack.conf
PartitionName=batch Nodes=@NODES@ Default=YES MaxTime=60 State=UP
`+o.Conf) + nodes
	if o.Configless {
		conf += "SlurmctldParameters=enable_configless\n"
	}
	if o.SlurmAuth {
		conf = strings.NewReplacer("auth/munge", "auth/slurm", "cred/munge", "cred/slurm", "AuthInfo=", "#").Replace(conf)
		script := `umask 077; head -c 1024 /dev/urandom >"$0"; mkdir -m 755 -p /run/slurmctld; chown slurm: "$0" /run/slurmctld`
		if out, err := c.Ctl.Command("sh", "-ec", script, c.etc+"/slurm.key").CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
	}
	if o.SlurmUser {
		conf = strings.Replace(conf, "SlurmUser=root", "SlurmUser=slurm", 1)
		script := `cd "$0" && touch slurmctld.log slurmctld.pid && chown slurm: state slurmctld.log slurmctld.pid`
		if out, err := c.Ctl.Command("sh", "-c", script, c.Dir).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
	}
	files := map[string]string{"slurm.conf": conf, "cgroup.conf": c.slurm.cgroupConf(), "plugstack.conf": ""}
	for f, text := range o.Files {
		files[f] = fill.Replace(text)
	}
	for f, text := range files {
		mode := os.FileMode(0o644)
		if strings.HasPrefix(text, "#!") {
			mode = 0o755
		}
		if err := os.WriteFile(filepath.Join(c.etc, f), []byte(text), mode); err != nil {
			return err
		}
	}
	for _, h := range c.Hosts {
		spool, tmp := filepath.Join(h.Dir, "spool"), filepath.Join(h.Dir, "tmp")
		if err := errors.Join(os.MkdirAll(spool, 0o755), os.MkdirAll(tmp, 0o777), os.Chmod(tmp, 0o777|os.ModeSticky)); err != nil {
			return err
		}
	}
	if o.Bare {
		return nil
	}
	return c.Install()
}

// Install runs 'muster install slurm' with more arguments.
func (c *Cluster) Install(more ...string) error {
	// The file that --config names is another one on each host; here it has to be there at all.
	args := append([]string{
		"--config", filepath.Join(c.here, "agent.yaml"), "--hooks-jobs", c.Jobs(), "--agent-socket", filepath.Join(c.here, "agent.sock"), "install", "slurm", "--conf", c.etc,
		"--hooks", filepath.Join(c.etc, "hooks"), "--plugin", filepath.Join(c.here, "spank_muster.so"), "--from", c.plugin,
	}, more...)
	for _, h := range c.Hosts {
		config := filepath.Join(h.Dir, "agent.yaml")
		if _, err := os.Stat(config); err != nil {
			if err := os.WriteFile(config, []byte("{}\n"), 0o644); err != nil {
				return err
			}
		}
		cmd := h.Command(c.muster, args...)
		cmd.Env = c.Env()
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: muster install slurm: %w: %s", h.Name, err, out)
		}
	}
	return nil
}

// Muster runs muster on a node, as root.
func (c *Cluster) Muster(h *lab.Host, args ...string) (string, error) {
	cmd := h.Command(c.muster, append([]string{"--config", filepath.Join(c.here, "agent.yaml")}, args...)...)
	cmd.Env = c.Env()
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// Shell runs a script on a host, as root.
func (c *Cluster) Shell(h *lab.Host, script string) (string, error) {
	cmd := h.Command("sh", "-ec", script)
	cmd.Env = c.Env()
	return site.Output(cmd)
}

// Jobs is hooks.jobs of every host.
func (c *Cluster) Jobs() string { return filepath.Join(c.here, "jobs") }

// StartAgents starts the agents of some hosts with the cluster's settings.
func (c *Cluster) StartAgents(ctx context.Context, hosts ...*lab.Host) error {
	return c.StartAgentsWith(ctx, nil, hosts...)
}

// StartAgentsWith is StartAgents with more settings.
func (c *Cluster) StartAgentsWith(ctx context.Context, more map[string]string, hosts ...*lab.Host) error {
	set := map[string]string{
		"hooks.jobs": strconv.Quote(c.Jobs()), "cluster.schedulers": "[" + c.Ctl.Name + "]",
		"agent.spare": "2s", // so that tests see both: a mount that goes to the next job, and one that goes away
	}
	for k, v := range c.set {
		set[k] = strings.ReplaceAll(v, "@DIR@", c.Dir)
	}
	maps.Copy(set, more)
	return c.Start(ctx, lab.StartOptions{Set: set}, hosts...)
}

// start starts a daemon on a host. What it says goes to a file.
func (c *Cluster) start(h *lab.Host, name string, args ...string) error {
	log, err := os.OpenFile(filepath.Join(h.Dir, name+".out"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	// Since Slurm 23.11 a daemon reconfigures by executing itself again, for which it needs its full path.
	cmd := h.Command("sh", append([]string{"-c", `exec "$(command -v "$0")" "$@"`, name}, args...)...)
	cmd.Env = c.Env()
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		return err
	}
	go cmd.Wait()
	return nil
}

// Env returns the environment in which commands find the cluster.
func (c *Cluster) Env() []string {
	return []string{"PATH=" + c.slurm.path(), "HOME=/root", "TERM=dumb", "LC_ALL=C", "SLURM_CONF=" + filepath.Join(c.etc, "slurm.conf"), "TMPDIR=" + os.TempDir()}
}

func (c *Cluster) startDaemons(ctx context.Context, o Options) error {
	munge := filepath.Join(c.Dir, "munge")
	key := make([]byte, 1024)
	if _, err := rand.Read(key); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(munge, "key"), key, 0o400); err != nil {
		return err
	}
	for _, h := range c.Hosts {
		if o.SlurmAuth {
			break
		}
		if err := c.StartMunge(ctx, h); err != nil {
			return err
		}
	}
	if err := c.start(c.Ctl, "slurmctld", "-D", "-c"); err != nil {
		return err
	}
	up := c.Nodes[:len(c.Nodes)-c.cloud]
	var more []string
	if o.Configless {
		more = []string{"--conf-server", c.Ctl.Name}
	}
	for _, h := range up {
		if err := c.StartNode(h, more...); err != nil {
			return err
		}
	}
	if !o.Bare {
		if err := c.StartAgents(ctx, c.Hosts[:1+len(up)]...); err != nil {
			return err
		}
	}
	return c.Await(ctx, 2*time.Minute, "idle nodes", func() bool {
		out, err := c.Slurm("sinfo", "-h", "-N", "-p", "batch", "-o", "%N %T")
		return err == nil && strings.Count(out, " idle\n") == len(up) // a node that is off is "idle~"
	})
}

// StartMunge starts a node's munged. A shared one would take a credential that two nodes decode for a replay.
func (c *Cluster) StartMunge(ctx context.Context, h *lab.Host) error {
	socket := filepath.Join(h.Dir, "munge")
	if err := os.RemoveAll(socket); err != nil { // left by a crash
		return err
	}
	if err := c.start(h, "munged", "--foreground", "--force", "--key-file="+c.Dir+"/munge/key", "--socket="+socket,
		"--pid-file="+socket+".pid", "--seed-file="+socket+".seed"); err != nil {
		return err
	}
	return c.Await(ctx, time.Minute, "munge's socket", func() bool { _, err := os.Stat(socket); return err == nil })
}

// StartNode starts a node's slurmd.
func (c *Cluster) StartNode(h *lab.Host, more ...string) error {
	return c.start(h, "slurmd", append([]string{"-D", "-N", h.Name}, more...)...)
}

// Await waits for something that comes by itself.
func (c *Cluster) Await(ctx context.Context, limit time.Duration, what string, ready func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for !ready() {
		select {
		case <-ctx.Done():
			return fmt.Errorf("no %s after %v", what, limit)
		case <-time.After(50 * time.Millisecond):
		}
	}
	return nil
}

// Slurm runs a client on the controller, as root.
func (c *Cluster) Slurm(name string, args ...string) (string, error) {
	cmd := c.Ctl.Command(name, args...)
	cmd.Env = c.Env()
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, out)
	}
	return string(out), err
}

// As is a command on the controller as a user, in his home directory.
func (c *Cluster) As(u User, name string, args ...string) *exec.Cmd {
	id := strconv.Itoa(u.ID)
	cmd := c.Ctl.Command("setpriv", append([]string{"--reuid", id, "--regid", id, "--clear-groups", "sh", "-c", `cd "$HOME" && exec "$@"`, "sh", name}, args...)...)
	cmd.Env = append(c.Env(), "TMPDIR=/tmp", "HOME="+u.Home, "USER="+u.Name, "LOGNAME="+u.Name)
	return cmd
}

// A Result is what a command said.
type Result struct {
	Out, Err string
	Code     int
}

// runBound is how long Run waits for a command: it may be one that Slurm never lets begin.
const runBound = 3 * time.Minute

// Run runs a command as a user.
func (c *Cluster) Run(u User, name string, args ...string) Result {
	cmd := c.As(u, name, args...)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	cmd.WaitDelay = 10 * time.Second // the test itself may be short of CPU
	err := cmd.Start()
	if err == nil {
		// Ended by SIGTERM, nsenter's child would go on.
		late := time.AfterFunc(runBound, func() {
			_ = cmd.Process.Kill()
			_, _ = c.Slurm("scancel", "-u", u.Name)
		})
		err = cmd.Wait()
		if !late.Stop() {
			err = fmt.Errorf("no end after %v: %w", runBound, err)
		}
	}
	r := Result{Out: out.String(), Err: errs.String()}
	var exit *exec.ExitError
	switch {
	case errors.As(err, &exit) && exit.Exited():
		r.Code = exit.ExitCode()
	case err != nil:
		r.Code, r.Err = -1, r.Err+err.Error()
	}
	return r
}

// Logs are the last bytes of a file of each host.
func (c *Cluster) Logs(name string, most int) string {
	var b strings.Builder
	for _, h := range c.Hosts {
		text, err := os.ReadFile(filepath.Join(h.Dir, name))
		if err == nil {
			fmt.Fprintf(&b, "-- %s %s\n%s\n", h.Name, name, text[max(0, len(text)-most):])
		}
	}
	return b.String()
}
