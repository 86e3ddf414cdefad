package cluster

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// knows waits until a host's agent knows another at an address.
func (c *cluster) knows(h, other *lab.Host, ip string) {
	c.t.Helper()
	want := control.Peer{Host: other.Name, Address: fmt.Sprintf("%s:%d", ip, lab.AgentPort), State: "alive"}
	until(c.t, fmt.Sprintf("%s knows %v", h.Name, want), func() bool {
		s, err := h.Agent().Status(c.t.Context(), control.StatusRequest{})
		return err == nil && slices.Contains(s.Peers, want)
	})
}

// doctorSays checks the levels and texts of doctor's lines on one subject.
func (c *cluster) doctorSays(h *lab.Host, what, want string, args ...string) {
	c.t.Helper()
	out, _, _, err := h.Muster(c.t.Context(), append([]string{"doctor", "--json", "--config", h.Dir + "/agent.yaml"}, args...)...)
	var checks []struct{ What, Level, Text string }
	if err != nil || json.Unmarshal([]byte(out), &checks) != nil {
		c.t.Fatalf("doctor on %s: %v: %s", h.Name, err, out)
	}
	var got string
	for _, check := range checks {
		if check.What == what {
			got += check.Level + " " + check.Text + "\n"
		}
	}
	if !strings.HasPrefix(got, want) {
		c.t.Errorf("doctor on %s says of %s:\n%swant %q", h.Name, what, got, want)
	}
}

// The controller has a campus network and no fabric. One node boots without any address, and the fabric comes last.
// No agent is told its control address, and none is restarted.
func TestAddressesFollowInterfaces(t *testing.T) {
	c := newCluster(t, 3, 0)
	i, _ := c.made("fabric", 8)
	head, a, b := c.Hosts[0], c.Hosts[1], c.Hosts[2]
	c.on(head, "ip link add campus type bridge; ip addr add 198.51.100.10/24 dev campus; ip link set campus up; ip route add default via 198.51.100.1")
	c.on(b, "ip addr flush dev eth0")
	c.start(lab.StartOptions{Set: map[string]string{
		"network.control": `""`, "network.data": "[ib0]", "cluster.join": "[" + head.IP() + "]", "cluster.schedulers": "[h0]",
		"origin.resolve-patience": "2s",
	}})
	c.knows(head, a, a.IP())
	const waiting = "fail the agent is waiting for its network, and may share no images meanwhile: "
	c.doctorSays(b, "network", waiting+"this node has no address besides loopback")
	c.doctorSays(b, "registry", "fail the agent on h2", i.ref)
	c.doctorSays(a, "network", waiting+`network.data: "ib0"`)
	small, _ := c.made("local", 1)
	c.stage(a, 0, small, "--ready", "complete")

	c.on(b, "ip addr add 10.78.9.9/16 dev eth0")
	c.knows(a, b, "10.78.9.9")
	c.on(b, "ip addr flush dev eth0; ip addr add "+b.IP()+"/16 dev eth0")
	c.knows(a, b, b.IP())

	veth := exec.Command("nsenter", "-n", "-t", strconv.Itoa(a.PID()), "ip", "link", "add", "ib0", "type", "veth", "peer", "name", "ib0", "netns", strconv.Itoa(b.PID()))
	if out, err := veth.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	c.on(a, "ip addr add 10.79.0.1/24 dev ib0; ip link set ib0 up")
	c.on(b, "ip addr add 10.79.0.2/24 dev ib0; ip link set ib0 up")
	for _, h := range c.Hosts {
		c.knows(h, a, "10.79.0.1")
		c.knows(h, b, "10.79.0.2")
	}
	c.Origin.ResetLog()
	_, before := a.Counters()
	c.stage(a, 0, i, "--hosts", "h[1-2]", "--ready", "complete", "--job", "7")
	c.once(i)
	if _, after := a.Counters(); after-before > i.size/8 {
		t.Errorf("h1 sent %d bytes on the management network, for an image of %d", after-before, i.size)
	}
	for _, args := range [][]string{{"status", "--cluster"}, {"report", "7", "--detail"}} {
		out, errs, code, err := head.Muster(t.Context(), args...)
		if err != nil || code != 0 || !strings.Contains(out, "h2") || strings.Contains(out, "unreachable") || strings.Contains(out, "network.data") {
			t.Errorf("%q on the controller: exit code %d, %v: %s%s", args, code, err, out, errs)
		}
	}
	c.doctorSays(head, "network", "ok the agent listens on "+head.Addr()+"; it reached 2 of 2 peers, 2 called back")
	c.doctorSays(b, "network", "ok the agent listens on 10.79.0.2:7464 and "+b.Addr())
	c.on(a, "ip link set ib0 down")
	c.knows(b, a, a.IP())
	c.doctorSays(b, "network", "warn 1 of 2 peers do not work: h1 cannot ") // call back, or a little later, send image data
}

// The lab's registry also answers as a proxy, for an address that has no route.
func TestAgentUsesConfiguredProxy(t *testing.T) {
	c := newCluster(t, 1, 0)
	i, _ := c.made("proxied", 1)
	i.ref = strings.Replace(i.ref, lab.OriginAddr, "10.79.0.1:5000", 1)
	h := c.Hosts[0]
	set := map[string]string{"origin.plain-http": `["*"]`, "origin.resolve-patience": "1s"}
	c.start(lab.StartOptions{Set: set})
	c.doctorSays(h, "registry", "fail the registry answers this command, but not the agent", i.ref, "--origin-proxy", lab.OriginAddr, "--origin-plain-http=*")
	c.on(h, "sed -i 's/^origin:$/&\\n  proxy: "+lab.OriginAddr+"/' "+h.Dir+"/agent.yaml")
	if err := h.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	until(t, "the reload", func() bool {
		log, _ := os.ReadFile(h.Log())
		return strings.Contains(string(log), "reloaded the configuration")
	})
	c.doctorSays(h, "registry", "ok ", i.ref)
	c.stage(h, 0, i, "--ready", "complete")
}

// wakeUps counts how often the threads of a host's agent have gone to sleep.
func wakeUps(t *testing.T, h *lab.Host) (n int) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", h.AgentPID()))
	for _, path := range threads {
		text, _ := os.ReadFile(path)
		_, rest, _ := strings.Cut(string(text), "\nvoluntary_ctxt_switches:")
		var switches int
		if _, err := fmt.Sscan(rest, &switches); err != nil {
			t.Fatal(path, err)
		}
		n += switches
	}
	return n
}

// An idle agent must not disturb tightly coupled jobs. The period includes a garbage collection, which wakes a
// thread for many of a large node's CPUs.
func TestIdleAgentSleeps(t *testing.T) {
	takesLong(t)
	c := newCluster(t, 2, 0)
	o := lab.StartOptions{Set: map[string]string{"network.control": `""`, "cluster.join": "[" + c.Hosts[0].IP() + "]", "cluster.schedulers": "[h0]"}}
	c.start(o, c.Hosts[0])
	t.Setenv("GOMAXPROCS", "288")
	c.start(o, c.Hosts[1])
	c.meet()
	time.Sleep(5 * time.Second)
	const period = 130 * time.Second
	before := []int{wakeUps(t, c.Hosts[0]), wakeUps(t, c.Hosts[1])}
	time.Sleep(period)
	for i, h := range c.Hosts {
		rate := float64(wakeUps(t, h)-before[i]) / period.Seconds()
		t.Logf("%s: %.1f wake-ups a second", h.Name, rate)
		if rate <= 0 || rate > 10 {
			t.Errorf("%s woke %.1f times a second, want at most 10", h.Name, rate)
		}
	}
}
