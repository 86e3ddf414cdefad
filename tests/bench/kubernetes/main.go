// Command kubernetes measures how long a pod takes to start on a new node, with muster's chart and without.
//
//  1. debian-scipy is pushed, with an index, to a registry behind a shaped link.
//  2. For each round and command, two new nodes run one pod each, in turn: one with plain containerd and overlayfs, and
//     one on which the chart is ready. Each node has run a pod before, so it has the sandbox image. It is removed
//     afterwards, so no peer ever has the image.
//
// A time is from the request that creates the pod to the timestamp of the container's first output. Medians go to
// build/bench/kubernetes.json.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

const (
	target = 0.15 // of overlayfs's time, for the first command

	image  = lab.Public + "/bench:1"
	warmUp = lab.Public + "/warm-up:1"
)

var commands = []struct{ name, args string }{
	{"pod start", "[echo, started]"},
	{"import numpy", "[python3, -c, 'import numpy; print(1)']"},
}

var (
	rounds = flag.Int("rounds", 3, "rounds per row")
	link   = flag.Int("link", 1000, "the registry's link in Mbit/s; 0 is unlimited")
	name   = flag.String("image", "debian-scipy", "test image")
	muster = flag.String("muster", "build/muster", "binary to measure")
)

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench-kubernetes:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) (err error) {
	c, err := lab.Start(ctx, lab.Options{RegistryRate: *link})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	if err := prepare(ctx, c); err != nil {
		return err
	}
	b := bench{cluster: c}
	var rows []report.Row
	for i, command := range commands {
		var plain, lazy []float64
		for range *rounds {
			p, err := b.onNewNode(ctx, false, command.args)
			if err != nil {
				return err
			}
			l, err := b.onNewNode(ctx, true, command.args)
			if err != nil {
				return err
			}
			fmt.Fprintf(os.Stderr, "%s: overlayfs %.2f s, muster %.2f s\n", command.name, p, l)
			plain, lazy = append(plain, p), append(lazy, l)
		}
		ratio := report.Figure(command.name+", muster with an index", report.Median(lazy)/report.Median(plain), "of overlayfs")
		if i == 0 {
			ratio = report.AtMost(ratio.Name, ratio.Value, ratio.Unit, target)
		}
		rows = append(rows,
			report.Figure(command.name+", overlayfs", report.Median(plain), "s"),
			report.Figure(command.name+", muster", report.Median(lazy), "s"), ratio)
	}
	if missed, err := report.Write(os.Stdout, "kubernetes", rows); err != nil || missed > 0 {
		return errors.Join(err, fmt.Errorf("%d targets missed", missed))
	}
	return nil
}

// prepare pushes the images, and installs the chart on a node that stays, for its certificate issuer.
func prepare(ctx context.Context, c *lab.Cluster) error {
	binary, err := filepath.Abs(*muster)
	if err != nil {
		return err
	}
	layout, err := images.Get(*name)
	if err != nil {
		return err
	}
	small, err := lab.Workload(warmUp)
	if err != nil {
		return err
	}
	if err := errors.Join(c.Push(ctx, image, layout), c.PushImage(ctx, warmUp, small)); err != nil {
		return err
	}
	if err := c.PushIndex(ctx, binary, image); err != nil {
		return err
	}
	if _, err := c.AddNode(ctx, lab.NodeOptions{Labels: map[string]string{"muster": "enabled"}}); err != nil {
		return err
	}
	return c.InstallChart(ctx, binary, "--set", "nodeSelector.muster=enabled")
}

type bench struct {
	cluster *lab.Cluster
	nodes   int // added so far
}

// onNewNode returns the seconds until a command's first output, on a node that has never seen the image.
func (b *bench) onNewNode(ctx context.Context, withMuster bool, command string) (seconds float64, err error) {
	b.nodes++
	options := lab.NodeOptions{Name: fmt.Sprintf("new%d", b.nodes)}
	if withMuster {
		options.Labels = map[string]string{"muster": "enabled"}
	}
	node, err := b.cluster.AddNode(ctx, options)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, node.Remove(ctx)) }()
	if withMuster {
		if _, err := b.cluster.WaitPods(ctx, lab.Namespace, "app=muster", 2, lab.Pod.Ready); err != nil {
			return 0, err
		}
	}
	if _, err := b.start(ctx, node, "warm-up", warmUp, commands[0].args); err != nil {
		return 0, err
	}
	syscall.Sync() // the previous node's writes are not this one's cost
	time.Sleep(3 * time.Second)
	return b.start(ctx, node, "measured", image, command)
}

// start runs a pod on a node, and returns the seconds until its first output.
func (b *bench) start(ctx context.Context, node *lab.Node, name, image, command string) (float64, error) {
	const pods = "/api/v1/namespaces/default/pods"
	name += "-" + node.Name
	began := time.Now()
	if _, err := b.cluster.Do(lab.APIRequest{Method: "POST", Path: pods, YAML: fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {name: %[1]s, labels: {name: %[1]s}}
spec:
  nodeSelector: {kubernetes.io/hostname: %[2]s}
  restartPolicy: Never
  containers: [{name: main, image: %[3]q, command: %[4]s}]
`, name, node.Name, image, command)}); err != nil {
		return 0, err
	}
	if _, err := b.cluster.WaitPods(ctx, "default", "name="+name, 1, lab.Pod.Succeeded); err != nil {
		return 0, err
	}
	log, err := b.cluster.Do(lab.APIRequest{Path: pods + "/" + name + "/log?timestamps=true"})
	if err != nil {
		return 0, err
	}
	stamp, _, _ := strings.Cut(string(log), " ")
	first, err := time.Parse(time.RFC3339Nano, stamp)
	return first.Sub(began).Seconds(), err
}
