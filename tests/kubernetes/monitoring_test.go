package kubernetes

import (
	"testing"

	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// scrape reads a node's metrics from another machine. A target that is down has none.
func (v victim) scrape() recording {
	const script = `for port in 9464 7468; do
		(exec 3<>"/dev/tcp/$0/$port" && printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3 && grep ^muster_ <&3)
	done`
	out, err := v.c.Command(v.Context(), "bash", "-c", script, v.c.Node(v.node).IP).Output()
	check(v.T, err)
	return recording(out)
}

// The lab has no Prometheus Operator, and its network does not enforce policies: the API server only validates that one.
func TestMonitoring(t *testing.T) {
	f := prepareFleet(t, first)
	f.install("--set", "monitoring.scrape=true,monitoring.dashboards=true,networkPolicy.enabled=true,networkPolicy.nodeNetworks={10.0.0.0/8}")
	f.inOneCluster()
	ref, size := pushWorkload(t, f.c, lab.Public, 16<<20)
	runJob(t, f.c, f.ns, "train", ref)
	waitComplete(t, ref, f.c.Nodes()...)
	var fromPeers float64
	for _, v := range f.victims {
		r := v.scrape()
		fromPeers += r.value(`muster_received_bytes_total{source="peer"}`)
		if r.value("muster_wait_seconds_total") <= 0 {
			t.Errorf("%s has not waited for its images", v.node)
		}
	}
	if fromPeers < 1.8*float64(size) {
		t.Errorf("%.0f bytes from peers, for an image of %d on three nodes", fromPeers, size)
	}
	v := f.victims[0]
	t.Run("healthy", func(t *testing.T) {
		r := v.scrape()
		t.Log("\n" + r)
		r.fires(t)
		r.fillsDashboard(t)
	})
	v.breakAgent(func() {
		t.Run("fell-back", func(t *testing.T) {
			r := v.scrape()
			t.Log("\n" + r)
			r.fires(t, "MusterAgentDown", "MusterNodeFellBack")
		})
	})
	v.recovers()
	f.leave()
}
