package node

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/issuer"
	"github.com/muster-hpc/muster/peer"
)

func (p *Pod) keys() string { return p.Host.Root + host.KeysDir }

// published returns what the issuer has published, or nothing.
func (p *Pod) published() issuer.Cluster {
	found, _ := p.cluster.Objects()
	if len(found) == 0 {
		return issuer.Cluster{}
	}
	return issuer.ClusterOf(found[0])
}

// enrolled reports whether the agent can start. With an expired certificate it can, though it shares nothing.
func (p *Pod) enrolled() bool {
	id, err := peer.LoadIdentity(p.keys())
	return err == nil && id.Name() == p.Node
}

// keepEnrolled keeps the node's gossip addresses and certificate current until ctx ends.
func (p *Pod) keepEnrolled(ctx context.Context) {
	var applied issuer.Cluster
	var next time.Time
	backoff := time.Second
	for ; ctx.Err() == nil; sleep(ctx, tick) {
		c := p.published()
		if c.CA == "" || c == applied && time.Now().Before(next) {
			continue
		}
		renewAt, err := p.join(ctx, c, applied.CA == "" || backoff > time.Second)
		if applied = c; err == nil {
			next, backoff = time.Now().Add(min(time.Until(renewAt), time.Minute)), time.Second
		} else if ctx.Err() == nil {
			slog.Error("cannot enroll; retrying", "issuer", c.Issuer, "cause", err)
			next, backoff = time.Now().Add(backoff+rand.N(backoff)), min(2*backoff, 30*time.Second)
		}
	}
}

// join gets a certificate unless the node has one of this cluster that is not due for renewal. reload makes the agent
// read its keys even then, in case an earlier attempt was interrupted.
func (p *Pod) join(ctx context.Context, c issuer.Cluster, reload bool) (renewAt time.Time, err error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if err := p.Host.SetPeers(c.Peers); err != nil {
		return renewAt, err
	}
	ca, _ := os.ReadFile(filepath.Join(p.keys(), peer.CAFile))
	id, err := peer.LoadIdentity(p.keys())
	if err != nil || id.Name() != p.Node || string(ca) != c.CA || time.Now().After(id.RenewAt()) {
		if id, err = p.enroll(ctx, c); err != nil {
			return renewAt, err
		}
		slog.Info("got a certificate", "node", id.Name(), "until", id.Expires())
		reload = true
	}
	if reload {
		err = p.Host.ReloadKeys(ctx)
	}
	return id.RenewAt(), err
}

func (p *Pod) enroll(ctx context.Context, c issuer.Cluster) (*peer.Identity, error) {
	token, err := os.ReadFile(p.TokenFile)
	if err != nil {
		return nil, err
	}
	issued, err := enroll.JoinWithBearer(ctx, c.Issuer, p.Node, []byte(c.CA), token)
	if err == nil {
		err = issued.Write(p.keys())
	}
	if err != nil {
		return nil, err
	}
	return peer.LoadIdentity(p.keys())
}
