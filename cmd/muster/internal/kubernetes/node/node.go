// Package node is the pod that muster's DaemonSet runs on each node. In the node's mount namespace, it
//
//  1. gets a certificate and gossip addresses from the issuer, and keeps both current;
//  2. installs or upgrades the agent, and the service that configures containerd (package host);
//  3. prestages images;
//  4. is ready while that service reports that containers can start with muster. Otherwise it says why in an event,
//     shows that in its metrics, and repeats step 2.
//
// Pods do not depend on it: when it ends, the agent keeps running. Only if the chart's ConfigMap was deleted too does it
// request the removal of muster from the node.
package node

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/issuer"
)

const (
	tick         = 250 * time.Millisecond
	checkTimeout = 30 * time.Second
	// repairAfter leaves systemd the time to restart a crashed service.
	repairAfter = 30 * time.Second
	// deletionWait covers the time between the deletion of the DaemonSet and that of the ConfigMap.
	deletionWait = 3 * time.Second
)

// Agent is what the pod asks of the agent. *control.Client implements it.
type Agent interface {
	Status(context.Context, control.StatusRequest) (control.Status, error)
	Prestage(context.Context, control.PrestageRequest, func(control.PrestageEvent)) error
}

// A Pod manages muster on its node. Its fields must be set before Run.
type Pod struct {
	Name      string // of the pod; empty: it creates no events
	Node      string // its name in Kubernetes
	IP        netip.Addr
	TokenFile string // for the issuer
	API       *api.Client
	Agent     Agent
	Metrics   net.Listener // nil: the pod serves none

	Host         *host.Host
	Installation host.Installation // as the chart asks for it
	Program      io.ReadSeeker
	Settings     []byte // the chart's settings for the agent
	Prestage     Prestage
	// IndexAuthFile is the path of the agent's credentials for index.location. The path may be empty, and the file need not exist.
	IndexAuthFile string

	fitted    host.Installation // to this node
	cluster   api.Cache[api.ConfigMap]
	readiness readiness
	prestaged bool
}

// Run manages the node until ctx ends, and answers readiness probes on l.
func (p *Pod) Run(ctx context.Context, l net.Listener) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	background, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	p.readiness.problem = errors.New("starting")
	wg.Go(func() { serve(background, l, &p.readiness) })
	if p.Metrics != nil {
		wg.Go(func() { serve(background, p.Metrics, http.HandlerFunc(p.serveMetrics)) })
	}
	wg.Go(func() { issuer.FollowCluster(background, p.API, &p.cluster) })
	if p.Name != "" {
		wg.Go(func() { p.postEvents(background) })
		wg.Go(func() { p.postWithdrawals(background) })
	}

	unlock, err := p.Host.Lock()
	for ; errors.Is(err, host.ErrLocked); unlock, err = p.Host.Lock() {
		p.readiness.set(err)
		if !sleep(ctx, tick) {
			return nil
		}
	}
	if err != nil {
		return err
	}
	defer unlock()
	if p.retry(ctx, time.Minute, func() error { return p.claim(background) }) {
		p.manage(ctx)
	}
	for began := time.Now(); time.Since(began) < deletionWait; time.Sleep(tick) {
		if found, known := p.cluster.Objects(); known && len(found) == 0 {
			slog.Info("the chart was uninstalled: the node now removes muster")
			return p.Host.RequestRemoval()
		}
	}
	slog.Info("the pod ends; the agent keeps running")
	return nil
}

func (p *Pod) claim(ctx context.Context) (err error) {
	if p.fitted, err = p.Host.Fit(ctx, p.Installation); err != nil {
		return err
	}
	return p.Host.Claim(ctx, p.fitted, p.Program)
}

// manage returns when ctx ends.
func (p *Pod) manage(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { p.keepEnrolled(ctx) })
	wg.Go(func() { p.keepCredentials(ctx) })
	for !p.enrolled() {
		p.readiness.set(errors.New("waiting for a certificate from the muster-issuer pod"))
		if !sleep(ctx, tick) {
			return
		}
	}
	// An installation is finished even if the pod is deleted meanwhile. Each failed one may restart services.
	for p.retry(ctx, 10*time.Minute, func() error { return p.install(context.WithoutCancel(ctx)) }) {
		p.monitor(ctx)
	}
}

func (p *Pod) install(ctx context.Context) error {
	settings, err := host.AgentConfig(p.Settings, p.IP, p.fitted)
	if err != nil {
		return err
	}
	if err := p.Host.StartAgent(ctx, p.fitted, p.Program, settings); err != nil {
		return err
	}
	ask, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if status, err := p.Agent.Status(ask, control.StatusRequest{}); err == nil && status.Host != p.Node {
		if err := p.Host.RestartAgent(ctx); err != nil { // a machine cloned from another node's disk
			return err
		}
	}
	return p.Host.ConfigureContainerd(p.fitted)
}

// monitor keeps the readiness current, and prestages images when muster first works. It returns when the installation
// may need repair, or ctx ends.
func (p *Pod) monitor(ctx context.Context) {
	for healthy := time.Now(); time.Since(healthy) < repairAfter && sleep(ctx, tick); {
		limitation, err := p.Host.Status()
		if err == nil && !p.prestaged {
			p.prestage(ctx)
			p.prestaged, healthy = true, time.Now()
			continue
		}
		p.readiness.setLimited(limitation, err)
		if err == nil {
			healthy = time.Now()
		}
	}
}

// retry repeats a step, with pauses that grow to limit, until it succeeds. It returns false if ctx ends first.
func (p *Pod) retry(ctx context.Context, limit time.Duration, step func() error) bool {
	for pause := 2 * time.Second; ctx.Err() == nil; pause = min(2*pause, limit) {
		err := step()
		if err == nil {
			return true
		}
		p.readiness.set(err)
		if errors.Is(err, host.ErrRestored) {
			pause = limit // each attempt interrupts a working agent
		}
		sleep(ctx, pause)
	}
	return false
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// CopyAgentLog copies the journal of the node's two services to the pod's log until ctx ends.
func CopyAgentLog(ctx context.Context) {
	cmd := exec.CommandContext(ctx, "journalctl", "--follow", "--quiet", "--lines=20", "--output=cat",
		"--unit=muster-agent.service", "--unit=muster-kubernetes.service")
	cmd.Stdout = os.Stdout
	if err := cmd.Run(); ctx.Err() == nil {
		slog.Warn("the agent's log is only in the node's journal", "cause", err)
	}
}
