package demo

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/tests/registry"
)

// clusterSize is how many nodes the demo's cluster has.
const clusterSize = 4

// instanceType is the instance whose price the report uses.
const instanceType = "p5.48xlarge"

// A node is an agent on loopback with its own cache, keys and mounts.
type node struct {
	name, addr string
	log        bytes.Buffer
	cmd        *exec.Cmd
	exited     chan struct{} // closed when the agent has exited
}

// cluster stages the image on all nodes of a small cluster as one job, runs the program on each, and shows the
// agents' report.
func (d *demo) cluster(ctx context.Context, img origin.Image) (err error) {
	out := d.Out
	nodes, err := d.startNodes(ctx)
	defer func() { err = errors.Join(err, stopNodes(nodes)) }()
	if err != nil {
		return err
	}
	var list []string
	for _, h := range nodes {
		list = append(list, h.name+"="+h.addr)
	}
	d.proxy.ResetLog()
	stage := func(ready control.Ready) (r control.Report, err error) {
		text, err := d.output(ctx, nodes[0].name, "stage", d.ref, "--job", "demo",
			"--hosts", strings.Join(list, ","), "--ready", string(ready), "--json")
		if err == nil {
			err = json.Unmarshal(text, &r)
		}
		return r, err
	}
	// However the demo ends, no mount stays.
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
		defer cancel()
		_, unstage := d.output(ctx, nodes[0].name, "unstage", "demo")
		err = errors.Join(err, unstage)
	}()
	began := time.Now()
	r, err := stage(control.Mounted)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "   mounted on all nodes after %.2f s; now the program runs on each\n", time.Since(began).Seconds())
	var wg sync.WaitGroup
	errs := make([]error, len(r.Hosts))
	for i, h := range r.Hosts {
		wg.Go(func() {
			text, err := d.programAt(ctx, h.Mount).CombinedOutput()
			if err != nil {
				errs[i] = fmt.Errorf("node %s: %w: %s", h.Host, err, text)
				return
			}
			fmt.Fprintf(out, "   %s: %s (%.2f s after the job's start)\n", h.Host, bytes.TrimSpace(text), time.Since(began).Seconds())
		})
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if _, err = stage(control.Complete); err != nil {
		return err
	}
	text, err := d.output(ctx, nodes[0].name, "report", "demo", "--detail", "--instance", instanceType)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "\n   Output of 'muster report demo --detail --instance %s'\n%s", instanceType, text)
	sent := trial{requests: d.proxy.Log(registry.Match{})}.bytes()
	fmt.Fprintf(out, "  the registry sent %s for %d nodes; separate pulls would have taken %s\n",
		render.Bytes(sent), clusterSize, render.Bytes(clusterSize*img.Size()))
	return nil
}

func (d *demo) startNodes(ctx context.Context) (nodes []*node, err error) {
	keys, names := filepath.Join(d.dir, "cluster"), fmt.Sprintf("node[1-%d]", clusterSize)
	if _, err := d.output(ctx, "first", "agent", "init", keys, "--hosts", names); err != nil {
		return nil, err
	}
	ports, err := freePorts(2 * clusterSize)
	if err != nil {
		return nil, err
	}
	for i := range clusterSize {
		h := &node{name: fmt.Sprintf("node%d", i+1), exited: make(chan struct{})}
		port, gossip := ports[2*i], ports[2*i+1]
		h.addr = "127.0.0.1:" + port
		h.cmd = d.self(context.WithoutCancel(ctx), h.name, "agent", "--cluster-keys", filepath.Join(keys, "hosts", h.name),
			"--network-control", "127.0.0.1", "--network-port", port, "--network-gossip-port", gossip,
			"--agent-registry-networks", "127.0.0.1", "--policy-job-nodes-only=false") // the demo has no scheduler
		h.cmd.Stdout, h.cmd.Stderr = &h.log, &h.log
		if err := h.cmd.Start(); err != nil {
			return nodes, err
		}
		nodes = append(nodes, h)
		go func() {
			_ = h.cmd.Wait() // await reports an early exit
			close(h.exited)
		}()
	}
	for _, h := range nodes {
		if err := d.await(ctx, h); err != nil {
			return nodes, err
		}
	}
	return nodes, nil
}

// await waits until the agent of h answers.
func (d *demo) await(ctx context.Context, h *node) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		if d.self(ctx, h.name, "status").Run() == nil {
			return nil
		}
		select {
		case <-h.exited:
			return fmt.Errorf("the agent of %s has exited: %s", h.name, h.log.Bytes())
		case <-ctx.Done():
			return fmt.Errorf("the agent of %s is not responding: %w", h.name, context.Cause(ctx))
		case <-time.After(50 * time.Millisecond):
		}
	}
}

func stopNodes(nodes []*node) (err error) {
	for _, h := range nodes {
		err = errors.Join(err, h.cmd.Process.Signal(syscall.SIGTERM))
	}
	for _, h := range nodes {
		select {
		case <-h.exited:
		case <-time.After(30 * time.Second):
			err = errors.Join(err, fmt.Errorf("the agent of %s did not exit and was killed", h.name), h.cmd.Process.Kill())
		}
	}
	return err
}

// freePorts returns n distinct loopback ports that are unused at the moment.
func freePorts(n int) (ports []string, err error) {
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer l.Close()
		ports = append(ports, fmt.Sprint(l.Addr().(*net.TCPAddr).Port))
	}
	return ports, nil
}
