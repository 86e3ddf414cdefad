package cluster

import (
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/release"
)

// restart replaces a node's agent, as a package upgrade or rollback does.
func (c *cluster) restart(h *lab.Host, o lab.StartOptions) {
	c.t.Helper()
	if err := h.Stop(); err != nil {
		c.t.Fatal(err)
	}
	c.start(o, h)
}

// Agents of both versions share one pull, whichever is asked. The job name decides which one resolves the image.
func TestReleaseAsPeer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, 0)
	c.start(lab.StartOptions{Binary: release.Binary(t)}, c.Hosts[:2]...)
	c.start(lab.StartOptions{}, c.Hosts[2:]...)
	for n, at := range c.Hosts {
		name := fmt.Sprint("mixed", n)
		i, sum := c.made(name, 12)
		if n%2 == 1 {
			c.index(name)
		}
		r := c.stage(at, 0, i, "--hosts", c.Names(), "--ready", "complete", "--job", name)
		c.atMost(i, 1.1)
		for _, h := range c.Hosts {
			c.read(h, mountOf(t, r, h)).is(sum)
		}
	}
	c.meet()
	old, current := c.Hosts[0], c.Hosts[2]
	for _, h := range []*lab.Host{old, current} {
		c.doctorSays(h, "network", "ok the agent listens on "+h.Addr()+"; it reached 3 of 3 peers, 3 called back, and 3")
	}
}

// The cache, indexes and history that one version wrote serve the other.
func TestReleaseStateOpens(t *testing.T) {
	t.Parallel()
	old, current := lab.StartOptions{Binary: release.Binary(t)}, lab.StartOptions{}
	for name, versions := range map[string][2]lab.StartOptions{"upgrade": {old, current}, "rollback": {current, old}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 2, 0)
			i, sum := c.made("stored", 9)
			muster := func(args ...string) string {
				stdout, stderr, code, err := c.Hosts[0].Muster(t.Context(), args...)
				if err != nil || code != 0 {
					t.Fatalf("%q: exit code %d, %v: %s", args, code, err, stderr)
				}
				return stdout
			}
			c.start(versions[0])
			first := c.stage(c.Hosts[0], 0, i, "--hosts", c.Names(), "--ready", "complete", "--job", "before")
			muster("unstage", "before")
			for _, h := range c.Hosts {
				c.restart(h, versions[1])
			}
			report := muster("report", "before", "--json")
			for _, want := range []string{string(first.Digest), `"h0"`, `"h1"`} {
				if !strings.Contains(report, want) {
					t.Errorf("the report lacks %s: %s", want, report)
				}
			}
			c.Origin.ResetLog()
			r := c.stage(c.Hosts[1], 0, i, "--hosts", c.Names(), "--ready", "complete", "--job", "after")
			for _, h := range c.Hosts {
				c.read(h, mountOf(t, r, h)).is(sum)
			}
			c.atMost(i, 0.01)
		})
	}
}

// A mount of the release keeps working when this agent takes over while most of the image is still missing.
func TestReleaseReplacedUnderJob(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, 0)
	i, sum := c.made("running", 48)
	c.index("running")
	if err := c.OriginRate(8); err != nil {
		t.Fatal(err)
	}
	c.start(lab.StartOptions{Binary: release.Binary(t), Set: map[string]string{"agent.drain": "100ms"}})
	r := c.stage(c.Hosts[0], 0, i, "--hosts", c.Names(), "--ready", "mounted", "--job", "running")
	reader := c.read(c.Hosts[1], mountOf(t, r, c.Hosts[1]))
	for _, h := range c.Hosts {
		s, err := h.Agent().Status(t.Context(), control.StatusRequest{})
		if err != nil || len(s.Jobs) != 1 || s.Jobs[0].State.Present >= i.size {
			t.Fatalf("%s should have one job with an incomplete image: %+v, %v", h.Name, s.Jobs, err)
		}
		c.restart(h, lab.StartOptions{})
	}
	if err := c.OriginRate(1000); err != nil {
		t.Fatal(err)
	}
	reader.is(sum)
	c.read(c.Hosts[0], mountOf(t, r, c.Hosts[0])).is(sum)
}
