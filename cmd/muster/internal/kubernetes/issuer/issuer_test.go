package issuer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api/apitest"
	"github.com/muster-hpc/muster/peer"
)

// newServer returns an API server with the chart's empty objects.
func newServer(t *testing.T) *apitest.Server {
	s := apitest.Start(t)
	s.Put(s.Client.Path("secrets/"+caSecret), "{}")
	s.Put(s.Client.Path("configmaps/"+ClusterMap), "{}")
	return s
}

// start runs an issuer, and returns what it has published.
func start(t *testing.T, s *apitest.Server) (c Cluster, stop func()) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	i := &Issuer{API: s.Client, Dir: t.TempDir(), Address: l.Addr().String(), Life: time.Hour, Taint: "starting", TaintTimeout: time.Hour}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := i.Run(ctx, l); err != nil {
			t.Error(err)
		}
	})
	stop = func() { cancel(); wg.Wait() }
	t.Cleanup(stop)
	apitest.Eventually(t, "the issuer has published its address", func() bool {
		var m api.ConfigMap
		_ = s.Client.Get(ctx, s.Client.Path("configmaps/"+ClusterMap), &m)
		c = ClusterOf(m)
		return c.Issuer == i.Address
	})
	return c, stop
}

func TestOnlyNodePodsEnrollAndOnlyForTheirNode(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	c, _ := start(t, s)
	for _, x := range []struct {
		name, node string
		change     func(*api.TokenStatus)
		refusal    string
	}{
		{"own node", "n1", func(*api.TokenStatus) {}, ""},
		{"another node", "n2", func(*api.TokenStatus) {}, "another node"},
		{"invalid", "n1", func(s *api.TokenStatus) { s.Authenticated = false }, "invalid token"},
		{"another audience", "n1", func(s *api.TokenStatus) { s.Audiences = []string{"api"} }, "audience"},
		{"another account", "n1", func(s *api.TokenStatus) { s.User.Username = "system:serviceaccount:x:muster-node" }, "belongs to"},
		{"no pod", "n1", func(s *api.TokenStatus) { s.User.Extra = nil }, "not bound"},
		{"replaced pod", "n1", func(s *api.TokenStatus) { s.User.Extra["authentication.kubernetes.io/pod-uid"][0] = "old" }, "not on any"},
		{"deleted pod", "n1", func(s *api.TokenStatus) { s.User.Extra["authentication.kubernetes.io/pod-name"][0] = "gone" }, "not on any"},
	} {
		status := s.AddNodePod("p1", "n1", "10.0.0.1")
		x.change(&status)
		s.SetToken(x.name, status)
		issued, err := enroll.JoinWithBearer(t.Context(), c.Issuer, x.node, []byte(c.CA), []byte(x.name))
		if x.refusal == "" && (err != nil || string(issued.CA) != c.CA) ||
			x.refusal != "" && (!errors.Is(err, peer.ErrDenied) || !strings.Contains(err.Error(), x.refusal)) {
			t.Errorf("%s: %v", x.name, err)
		}
	}
	other, _ := start(t, newServer(t))
	if _, err := enroll.JoinWithBearer(t.Context(), other.Issuer, "n1", []byte(c.CA), []byte("own node")); err == nil ||
		!strings.Contains(err.Error(), "unknown authority") {
		t.Errorf("the token was sent to another cluster's issuer: %v", err)
	}
}

func TestKeysSurviveRestart(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	s.SetToken("token", s.AddNodePod("p1", "n1", "10.0.0.1"))
	var got []*peer.Issued
	for range 2 {
		c, stop := start(t, s)
		issued, err := enroll.JoinWithBearer(t.Context(), c.Issuer, "n1", []byte(c.CA), []byte("token"))
		if err != nil || c.Peers != "10.0.0.1" {
			t.Fatal(err, c.Peers)
		}
		got = append(got, issued)
		stop()
	}
	if !bytes.Equal(got[0].CA, got[1].CA) || !bytes.Equal(got[0].Gossip, got[1].Gossip) {
		t.Error("the CA or the gossip key has changed")
	}
}

func TestSuccessorKeepsTheConfigMap(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	start(t, s)
	time.Sleep(3 * reconcileInterval)
	successor, _ := start(t, s)
	for range 30 {
		var m api.ConfigMap
		if err := s.Client.Get(t.Context(), s.Client.Path("configmaps/"+ClusterMap), &m); err != nil || ClusterOf(m) != successor {
			t.Fatal(err, m.Data)
		}
		time.Sleep(reconcileInterval / 10)
	}
}

func TestDamagedSecretIsKept(t *testing.T) {
	s := newServer(t)
	path := s.Client.Path("secrets/" + caSecret)
	s.Put(path, `{"data":{"ca.key":"eA=="}}`)
	_, err := (&Issuer{API: s.Client, Dir: t.TempDir()}).loadCA(t.Context())
	var secret api.Secret
	if e := s.Client.Get(t.Context(), path, &secret); e != nil || err == nil || len(secret.Data) != 1 {
		t.Error(err, e, secret.Data)
	}
}

func TestTaint(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	for name, age := range map[string]time.Duration{"ready": 0, "starting": 0, "terminating": 0, "stuck": 2 * time.Hour} {
		s.Put("/api/v1/nodes/"+name, fmt.Sprintf(`{"metadata":{"creationTimestamp":%q},"spec":{"taints":[
			{"key":"gpu","value":"x","effect":"NoSchedule"},{"key":"starting","effect":"NoSchedule"}]}}`, time.Now().Add(-age).Format(time.RFC3339)))
		s.AddNodePod(name, name, "10.0.0.1")
	}
	const ready = `"status":{"conditions":[{"type":"Ready","status":"True"}]}`
	s.Put(s.Client.Path("pods/terminating"), `{"metadata":{"deletionTimestamp":"2020-01-01T00:00:00Z"},`+ready+`}`)
	taints := func(name string) string {
		var n api.Node
		_ = s.Client.Get(t.Context(), "/api/v1/nodes/"+name, &n)
		return fmt.Sprint(n.Spec.Taints)
	}
	const others = "[map[effect:NoSchedule key:gpu value:x]]"
	start(t, s)
	apitest.Eventually(t, "the old node is released", func() bool { return taints("stuck") == others })
	s.Put(s.Client.Path("pods/ready"), "{"+ready+"}")
	apitest.Eventually(t, "the ready node is released", func() bool { return taints("ready") == others })
	for _, name := range []string{"starting", "terminating"} {
		if !strings.Contains(taints(name), "key:starting") {
			t.Errorf("node %s was released", name)
		}
	}
}

func TestPeersChangeOnlyWhenNecessary(t *testing.T) {
	pods := make([]api.Pod, 20)
	for i := range pods {
		pods[i].Name, pods[i].Status.HostIP = fmt.Sprintf("p%02d", i), fmt.Sprint("10.0.0.", i)
	}
	first := choosePeers(slices.Clone(pods), nil)
	if len(first) != maxPeers {
		t.Fatalf("no pod is ready: %v", first)
	}
	for i := 10; i < 20; i++ {
		pods[i].Status.Conditions = []api.Condition{{Type: "Ready", Status: "True"}}
	}
	second := choosePeers(slices.Clone(pods), first)
	if slices.ContainsFunc(second, func(ip string) bool { return slices.Contains(first, ip) }) {
		t.Errorf("ready pods were not preferred: %v", second)
	}
	pods[0].Status.Conditions = pods[10].Status.Conditions
	if third := choosePeers(pods, second); !slices.Equal(third, second) {
		t.Errorf("%v became %v", second, third)
	}
}
