package node

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// peerWait bounds the wait for gossip, which a firewall may block.
const peerWait = 15 * time.Second

// Prestage lists the images that a node fetches before it is ready.
type Prestage struct {
	Images  []string
	Timeout time.Duration // after which the node is ready anyway, and fetching continues
	// Secret returns the credentials for an image, as in control.PrestageRequest.
	Secret func(ctx context.Context, image string) (map[string]string, error)
}

// prestage returns when each image is complete or has failed, or after the timeout.
func (p *Pod) prestage(ctx context.Context) {
	if len(p.Prestage.Images) == 0 {
		return
	}
	p.readiness.set(errors.New("prestaging images"))
	began := time.Now()
	p.awaitPeers(ctx)
	ctx, cancel := context.WithDeadline(ctx, began.Add(p.Prestage.Timeout))
	defer cancel()
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, image := range p.Prestage.Images {
		wg.Go(func() {
			var last control.HostState
			secret, err := p.Prestage.Secret(ctx, image)
			if err == nil {
				q := control.PrestageRequest{Images: []string{image}, Wait: true, Secret: map[string]map[string]string{image: secret}}
				err = p.Agent.Prestage(ctx, q, func(e control.PrestageEvent) { last = e.State })
			}
			if err != nil {
				slog.Error("not prestaged; pods will fetch it", "image", image, "cause", err)
				return
			}
			slog.Info("prestaged", "image", image, "seconds", time.Since(began).Seconds(),
				"fromPeers", last.Bytes.Peer, "fromRegistry", last.Bytes.Origin)
		})
	}
}

// awaitPeers waits until gossip has found another node, if there is one: it may have the images.
func (p *Pod) awaitPeers(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, min(peerWait, p.Prestage.Timeout/2))
	defer cancel()
	for ; ctx.Err() == nil; sleep(ctx, tick) {
		if peers := strings.Fields(p.published().Peers); len(peers) == 1 && peers[0] == p.IP.String() {
			return
		}
		if status, err := p.Agent.Status(ctx, control.StatusRequest{}); err == nil && len(status.Peers) > 1 {
			return
		}
	}
}
