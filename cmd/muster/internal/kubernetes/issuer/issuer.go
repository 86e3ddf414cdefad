// Package issuer is the one pod of muster's chart that is not on every node. It
//
//  1. keeps the cluster's CA and gossip key in a Secret, which it fills on its first start;
//  2. issues each node pod a certificate for the node that it runs on;
//  3. publishes the CA certificate, its own address and some gossip members in a ConfigMap;
//  4. removes the startup taint from a node when its pod is ready, or after a timeout.
//
// It does so for all nodes, so that node pods need no permission to change anything. Running nodes do not depend on it
// until their certificates are due for renewal.
package issuer

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/peer"
)

// Names that the chart uses too.
const (
	Audience       = "muster-issuer" // of the token that a node pod enrolls with
	ClusterMap     = "muster-cluster"
	caSecret       = "muster-ca"
	nodeAccount    = "muster-node"
	nodePodsFilter = "labelSelector=app=muster"
)

// reconcileInterval is how often the issuer compares its local copies of objects with what they should be.
const reconcileInterval = 500 * time.Millisecond

// An Issuer serves one cluster. Its fields must be set before Run.
type Issuer struct {
	API          *api.Client
	Dir          string // private and empty, for the CA's files
	Address      string // at which nodes reach the listener
	Life         time.Duration
	Taint        string // its key; empty: none
	TaintTimeout time.Duration

	pods      api.Cache[api.Pod]
	nodes     api.Cache[api.Node]
	published api.Cache[api.ConfigMap]
	inCharge  time.Time // when publish last found this issuer's address published
}

// Run serves on l until ctx ends.
func (i *Issuer) Run(ctx context.Context, l net.Listener) error {
	defer l.Close()
	ca, err := i.loadCA(ctx)
	if err != nil {
		return err
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { i.pods.Follow(ctx, i.API, i.API.Path("pods"), nodePodsFilter) })
	wg.Go(func() { FollowCluster(ctx, i.API, &i.published) })
	wg.Go(func() { reconcile(ctx, "publish the cluster's addresses", func() error { return i.publish(ctx, ca) }) })
	if i.Taint != "" {
		wg.Go(func() { i.nodes.Follow(ctx, i.API, "/api/v1/nodes", "") })
		wg.Go(func() { reconcile(ctx, "remove a startup taint", func() error { return i.removeTaints(ctx) }) })
	}
	log := slog.Default()
	log.Info("issuing certificates", "address", i.Address, "lifetime", i.Life.String())
	server := &peer.Issuer{Dir: i.Dir, Life: i.Life, Log: log, Tokens: enroll.BearerHandler(i.Dir, log, i.authenticate)}
	return server.Serve(ctx, l)
}

// reconcile repeats a step until ctx ends.
func reconcile(ctx context.Context, what string, step func() error) {
	for {
		pause := reconcileInterval
		// After a conflict, the watch delivers the newer object.
		if err := step(); err != nil && ctx.Err() == nil && !errors.Is(err, api.ErrConflict) {
			slog.Error("cannot "+what, "cause", err)
			pause = 5 * time.Second
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}
