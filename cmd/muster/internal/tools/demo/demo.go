// Package demo compares a plain pull with muster on one machine. It starts a registry and a small cluster on loopback,
// keeps everything in one temporary directory, and ignores the node's own configuration and agent.
package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/tests/registry"
)

// Options configure a demo.
type Options struct {
	Layout   string // an OCI layout with Python and numpy, which requires root; empty: a generated sample image
	Link     int64  // bandwidth of the registry in Mbit/s; 0: unlimited
	Out, Err io.Writer
}

const (
	selfPath = "/proc/self/exe"
	// maxTempDir leaves room for the agents' sockets, whose paths are limited to 107 bytes.
	maxTempDir = 50
)

// pythonCommand reads a good part of Python and all of numpy's core.
var pythonCommand = []string{
	"python3", "-c", `import numpy; print("numpy", numpy.__version__, "says", int(numpy.arange(10).sum()))`,
}

type demo struct {
	Options
	dir    string
	proxy  *registry.Proxy
	ref    string
	repo   origin.Repository
	trials []trial
}

// Run runs the demo and removes everything that it created.
func Run(ctx context.Context, o Options) (err error) {
	d := &demo{Options: o}
	tmp := os.TempDir()
	if len(tmp) > maxTempDir || !filepath.IsAbs(tmp) {
		tmp = "/tmp"
	}
	if d.dir, err = os.MkdirTemp(tmp, "muster-demo-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(d.dir)) }()
	handler, err := registry.NewHandler(filepath.Join(d.dir, "registry"), registry.Options{Referrers: true})
	if err != nil {
		return err
	}
	if d.proxy, err = registry.StartProxy(handler); err != nil {
		return err
	}
	defer d.proxy.Close()
	img, err := d.publish(ctx)
	if err != nil {
		return err
	}
	if err := d.singleNode(ctx, img); err != nil {
		return err
	}
	d.heading("5. A cluster of %d nodes, each with an agent. One job starts on all of them.", clusterSize)
	return d.cluster(ctx, img)
}

func (d *demo) heading(format string, args ...any) { fmt.Fprintf(d.Out, "\n"+format+"\n", args...) }

// publish pushes the image to the demo's registry.
func (d *demo) publish(ctx context.Context) (img origin.Image, err error) {
	d.ref = d.proxy.Addr + "/demo:1"
	ref, err := origin.ParseReference(d.ref)
	if err != nil {
		return img, err
	}
	client, err := origin.New(origin.Options{CertsDir: d.dir})
	if err != nil {
		return img, err
	}
	if d.repo, err = client.Repository(ref); err != nil {
		return img, err
	}
	if d.Layout == "" {
		d.heading("Generating a sample image from this executable and synthetic data.")
		if err := pushSample(ctx, d.repo); err != nil {
			return img, fmt.Errorf("generate the sample image: %w", err)
		}
	} else if _, err := registry.Push(ctx, d.ref, d.Layout, ""); err != nil {
		return img, fmt.Errorf("OCI layout %s: %w", d.Layout, err)
	}
	if img, err = d.repo.Resolve(ctx, ""); err != nil {
		return img, err
	}
	d.heading("Image:    %s, %s, %s compressed", d.ref, units.Count(len(img.Layers), "layer"), render.Bytes(img.Size()))
	if d.Link > 0 {
		d.proxy.SetRate(d.Link * registry.Mbit)
		fmt.Fprintf(d.Out, "Registry: limited to %d Mbit/s\n", d.Link)
	}
	fmt.Fprintf(d.Out, "Program:  %s\n", strings.Join(d.program(), " "))
	return img, nil
}

// singleNode starts the program in four ways and compares them.
func (d *demo) singleNode(ctx context.Context, img origin.Image) error {
	d.heading("1. Plain pull: download everything, unpack everything, then run.")
	if err := d.measure("plain pull and unpack", func() (time.Time, error) { return d.plain(ctx, img) }); err != nil {
		return err
	}
	run := func(name, node string) error {
		cmd := d.self(ctx, node, append([]string{"run", "--tty=false", d.ref}, d.program()...)...)
		return d.measure(name, func() (time.Time, error) { return d.firstOutput(cmd) })
	}
	d.heading("2. muster, first run. The image has no index, so it is downloaded and indexed, but not unpacked.")
	if err := run("muster, first time, no index", "first"); err != nil {
		return err
	}
	d.heading("3. muster, second run on the same node.")
	if err := run("muster, again", "first"); err != nil {
		return err
	}
	d.heading("4. 'muster index push' attaches the index to the image. A new node then starts without a full pull.")
	if _, err := d.output(ctx, "first", "index", "push", d.ref); err != nil {
		return err
	}
	if err := run("muster, new node, with an index", "second"); err != nil {
		return err
	}
	d.heading("Summary:")
	printTrials(d.Out, d.trials)
	d.heading("MB fetched over time in run 4:")
	printFetches(d.Out, d.trials[3], img)
	return nil
}

// program is the command that runs inside the image.
func (d *demo) program() []string {
	if d.Layout == "" {
		return sampleCommand("/")
	}
	return pythonCommand
}

// programAt runs the program from an image that is unpacked or mounted at root.
func (d *demo) programAt(ctx context.Context, root string) *exec.Cmd {
	argv := sampleCommand(root)
	if d.Layout != "" {
		argv = append([]string{"chroot", root}, pythonCommand...)
	}
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/bin:/bin"}
	cmd.WaitDelay = 10 * time.Second
	return cmd
}

// self is a muster command on one of the demo's nodes. It inherits no settings or credentials from the real node.
func (d *demo) self(ctx context.Context, node string, args ...string) *exec.Cmd {
	dir := filepath.Join(d.dir, node)
	cmd := exec.CommandContext(ctx, selfPath, append([]string{
		"--config", os.DevNull, "--origin-certs-dir", d.dir, "--store-dir", dir + "/store", "--hooks-jobs", dir + "/jobs",
		"--agent-socket", dir + "/agent.sock", "--agent-mounts", dir + "/mounts",
	}, args...)...)
	cmd.Args[0] = "muster"
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "TMPDIR=" + os.TempDir(), "HOME=" + dir}
	// A separate process group keeps Ctrl-C from stopping the agents before they have unmounted.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = 10 * time.Second
	return cmd
}

// output runs a muster command and returns its standard output.
func (d *demo) output(ctx context.Context, node string, args ...string) ([]byte, error) {
	out, err := d.self(ctx, node, args...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%s: %w: %s", args[0], err, bytes.TrimSpace(exit.Stderr))
	}
	return out, err
}
