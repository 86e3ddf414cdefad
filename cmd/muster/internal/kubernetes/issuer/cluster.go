package issuer

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
)

// Every change of the ConfigMap is sent to every node, so it should be small and change rarely.
const (
	maxPeers = 8
	// handoverTime is how long an issuer leaves the ConfigMap to another one, which is normally its successor.
	handoverTime = 30 * time.Second
)

// A Cluster is what a node needs to join. It is empty until the issuer has published it. It has addresses rather than
// names because the cluster's DNS may be waiting for the startup taint.
type Cluster struct {
	CA     string // PEM
	Issuer string // host:port
	Peers  string // addresses of gossip members, one a line
}

// ClusterOf reads the ConfigMap that the issuer publishes.
func ClusterOf(m api.ConfigMap) Cluster {
	return Cluster{CA: m.Data["ca.pem"], Issuer: m.Data["issuer"], Peers: m.Data["peers"]}
}

// FollowCluster keeps that ConfigMap in a cache until ctx ends.
func FollowCluster(ctx context.Context, client *api.Client, cache *api.Cache[api.ConfigMap]) {
	cache.Follow(ctx, client, client.Path("configmaps"), "fieldSelector=metadata.name="+ClusterMap)
}

func (i *Issuer) publish(ctx context.Context, ca string) error {
	pods, podsKnown := i.pods.Objects()
	found, known := i.published.Objects()
	switch {
	case !known || !podsKnown:
		return nil
	case len(found) == 0:
		return fmt.Errorf("the ConfigMap %s is missing: apply the chart again", ClusterMap)
	}
	was := ClusterOf(found[0])
	if was.Issuer == i.Address {
		i.inCharge = time.Now()
	} else if was.Issuer != "" && time.Since(i.inCharge) < handoverTime {
		return nil
	}
	c := Cluster{CA: ca, Issuer: i.Address, Peers: strings.Join(choosePeers(pods, strings.Fields(was.Peers)), "\n")}
	if c == was {
		return nil
	}
	data := map[string]string{"ca.pem": c.CA, "issuer": c.Issuer, "peers": c.Peers}
	return i.API.Patch(ctx, i.API.Path("configmaps/"+ClusterMap), found[0].Metadata, "data", data)
}

// choosePeers prefers ready pods, then those already published, then the oldest. Others are included because no pod of
// a new cluster is ready before it has prestaged its images, for which it needs its peers.
func choosePeers(pods []api.Pod, published []string) []string {
	rank := func(p api.Pod) (n int) {
		if !p.Ready() {
			n += 2
		}
		if !slices.Contains(published, p.Status.HostIP) {
			n++
		}
		return n
	}
	slices.SortFunc(pods, func(a, b api.Pod) int {
		return cmp.Or(rank(a)-rank(b), a.CreationTimestamp.Compare(b.CreationTimestamp), cmp.Compare(a.Name, b.Name))
	})
	var peers []string
	for _, p := range pods {
		if ip := p.Status.HostIP; ip != "" && len(peers) < maxPeers && !slices.Contains(peers, ip) {
			peers = append(peers, ip)
		}
	}
	slices.Sort(peers)
	return peers
}
