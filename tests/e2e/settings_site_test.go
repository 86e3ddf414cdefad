package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	api "github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// A mountRoute is a way in which an image gets mounted.
type mountRoute string

const (
	routeDirect mountRoute = "direct" // muster mount, alone
	routeTasks  mountRoute = "tasks"  // muster mount in a job's tasks, without agents
	routeLease  mountRoute = "lease"  // muster mount beside an agent
	routeStage  mountRoute = "stage"  // muster stage: the agent's own mount
)

// A site holds the nodes and the registry of one cell of TestSettings.
type site struct {
	t        *testing.T
	route    mountRoute
	key      string // of the setting under test
	id       int    // selects the site's loopback addresses
	registry *registry.Proxy
	nodes    []*siteNode
}

type siteNode struct {
	name   string
	user   *host
	puller *host      // the agent's host, or without an agent the user's
	agent  *monitored // nil without an agent
	daemon *running
	mount  string
}

func (s *site) ip(n int) string { return fmt.Sprintf("127.%d.%d.%d", 160+s.id, os.Getpid()%256, n) }

func (s *site) hasAgents() bool { return s.route == routeLease || s.route == routeStage }

// set returns the environment variable that gives the setting under test a value.
func (s *site) set(value string) string {
	return "MUSTER_" + strings.ToUpper(strings.NewReplacer(".", "_", "-", "_").Replace(s.key)) + "=" + value
}

// listen starts a server that records its requests.
func (s *site) listen(ip string, h http.Handler) *registry.Proxy {
	p, err := registry.StartProxyAt(ip+":0", h)
	noError(s.t, err)
	s.t.Cleanup(func() { p.Close() })
	return p
}

// start adds as few nodes as the route needs.
func (s *site) start(env ...string) {
	s.addNode(env...)
	if s.route == routeTasks {
		s.addNode(env...)
	}
}

// addNode gives env only to the process that pulls, so that a lease cannot pass by falling back to a direct pull.
func (s *site) addNode(env ...string) {
	number := len(s.nodes) + 1
	n := &siteNode{name: s.ip(number), user: newHost(s.t, 0)}
	s.nodes, n.puller = append(s.nodes, n), n.user
	s.t.Cleanup(func() {
		if s.t.Failed() {
			s.t.Logf("%s: %s", n.name, n.log())
		}
	})
	shared := s.nodes[0].user.dir
	n.user.env = []string{
		"MUSTER_AGENT_SOCKET=" + n.user.dir + "/sock", "XDG_CONFIG_HOME=" + shared, "XDG_STATE_HOME=" + n.user.dir, "NOTIFY_SOCKET=",
		"HTTP_PROXY=", "HTTPS_PROXY=", "NO_PROXY=", "http_proxy=", "https_proxy=", "no_proxy=",
	}
	if !s.hasAgents() {
		n.user.env = append(n.user.env, env...)
		return
	}
	if number == 1 {
		n.user.must("agent", "init", shared+"/keys", "--hosts", "n[1-2]")
	}
	h, ip := newHost(s.t, 0), s.ip(number)
	h.env = slices.Concat(n.user.env, []string{"MUSTER_NETWORK_CONTROL=" + ip}, env)
	n.name, n.puller, n.agent = fmt.Sprint("n", number), h, &monitored{host: h, ip: ip}
	n.daemon = h.start("agent", "--cluster-keys", shared+"/keys/hosts/"+n.name, "--cluster-join", s.ip(1), "--agent-metrics", ip+":9464",
		"--agent-mounts", h.dir+"/mounts", "--hooks-jobs", h.dir+"/jobs", "--agent-registry-networks", "127.0.0.0/8", "--agent-drain", "1s")
	s.t.Cleanup(func() {
		noError(s.t, n.daemon.Process.Signal(syscall.SIGTERM))
		n.daemon.end(s.t)
	})
	eventually(s.t, "the agent listens", func() bool { return n.agent.metric("muster_mounts_total") >= 0 && h.muster("status").code == 0 })
}

func (n *siteNode) status() (s api.Status) {
	unmarshal(n.user.t, n.user.must("status", "--json").stdout, &s)
	return s
}

// log returns what the node's mounts and its agent have logged.
func (n *siteNode) log() string {
	b, _ := os.ReadFile(n.user.store + "/mount.log")
	if n.daemon == nil {
		return string(b)
	}
	staged, _ := os.ReadFile(n.puller.store + "/mount.log")
	return string(b) + string(staged) + n.daemon.err.String()
}

// tryMount mounts an image on all nodes, and returns the highest exit code and all messages.
func (s *site) tryMount(ref string) (r result) {
	var names []string
	for _, n := range s.nodes {
		names = append(names, n.name)
	}
	if s.route == routeStage {
		return s.stage(ref, names)
	}
	var tasks []*running
	for _, n := range s.nodes {
		if len(names) > 1 {
			n.user.env = append(n.user.env, fmt.Sprint("SLURM_JOB_ID=", s.id), "SLURM_STEP_ID=0",
				"SLURM_STEP_NODELIST="+strings.Join(names, ","), "SLURMD_NODENAME="+n.name)
		}
		n.mount = n.user.mountPoint()
		tasks = append(tasks, n.user.start("mount", ref, n.mount))
	}
	for _, task := range tasks {
		r.code = max(r.code, task.end(s.t))
		r.stderr += task.err.String()
	}
	return r
}

func (s *site) stage(ref string, names []string) result {
	for _, n := range s.nodes {
		s.t.Cleanup(func() { n.user.muster("unstage", "job") })
	}
	r := s.nodes[0].user.muster("stage", ref, "--job", "job", "--hosts", strings.Join(names, ","), "--ready", "mounted", "--json")
	if r.code == 0 {
		var report api.Report
		unmarshal(s.t, r.stdout, &report)
		for _, h := range report.Hosts {
			s.nodes[slices.Index(names, h.Host)].mount = h.Mount
		}
	}
	return r
}

// mount mounts an image on all nodes, and checks that none has fallen back to a direct pull.
func (s *site) mount(ref string) {
	if r := s.tryMount(ref); r.code != 0 {
		s.t.Fatalf("exit code %d: %s", r.code, r.stderr)
	}
	for _, n := range s.nodes {
		if s.route == routeLease && !slices.ContainsFunc(n.status().Jobs, func(j api.JobStatus) bool { return j.Digest != "" }) {
			s.t.Fatalf("%s holds no lease", n.name)
		}
		if s.route == routeTasks {
			eventually(s.t, "the task has recorded a shared pull", func() bool {
				records, _ := filepath.Glob(n.user.dir + "/muster/jobs/*/*.json")
				return len(records) > 0
			})
		}
	}
}
