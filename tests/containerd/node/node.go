// Package node is a containerd on a host of a lab (tests/cluster/lab), with state of its own, for tests and benches. It is asked with ctr, and over the CRI as
// a kubelet does.
package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// Options say how containerd is set up.
type Options struct {
	// Snapshotter is what images are for over the CRI: "muster", which is the host's agent, or one of containerd's own.
	Snapshotter string
	// Pause is the image of pod sandboxes; a ref in the lab's registry.
	Pause string
	// Stock leaves muster out of the configuration, for 'muster install containerd' to add. The file then has the newest
	// version that this containerd knows.
	Stock bool
	// FastPulls downloads and unpacks with as much concurrency as this version of containerd has.
	FastPulls bool
}

// fastPulls continues the CRI's section. A version ignores the settings that it does not know.
const fastPulls = `  max_concurrent_downloads = 32
[plugins."io.containerd.transfer.v1.local"]
  max_concurrent_downloads = 32
  concurrent_layer_fetch_buffer = 16777216
  max_concurrent_unpacks = 16
`

// A Node is a containerd.
type Node struct {
	Dir  string
	Host *lab.Host

	cmd     *exec.Cmd
	done    chan struct{}
	conn    *grpc.ClientConn
	Images  cri.ImageServiceClient
	Runtime cri.RuntimeServiceClient
}

// Start starts containerd in dir, where an earlier one may have left its state.
func Start(ctx context.Context, h *lab.Host, dir string, o Options) (*Node, error) {
	n := &Node{Dir: dir, Host: h}
	if err := os.MkdirAll(n.certs(), 0o755); err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(n.certs(), "hosts.toml"), []byte("[host.\"http://"+lab.OriginAddr+"\"]\n"), 0o644); err != nil {
		return nil, err
	}
	if err := os.WriteFile(n.path("config.toml"), []byte(n.config(o)), 0o644); err != nil {
		return nil, err
	}
	// Shims keep their sockets in /run/containerd, wherever containerd has its state.
	if out, err := h.Command("sh", "-c", "mkdir -p /run/containerd && { mountpoint -q /run/containerd || mount -t tmpfs tmpfs /run/containerd; }").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("/run/containerd: %w: %s", err, out)
	}
	if o.Stock && IsV2() {
		if err := n.migrateConfig(); err != nil {
			return nil, err
		}
	}
	return n, n.Launch(ctx)
}

// IsV2 reports whether the containerd in PATH is of version 2.
func IsV2() bool {
	out, _ := exec.Command("containerd", "--version").Output()
	return strings.Contains(string(out), "containerd/v2")
}

// migrateConfig has containerd 2 rewrite its configuration.
func (n *Node) migrateConfig() error {
	out, err := exec.Command("containerd", "--config", n.Config(), "config", "migrate").Output()
	if err != nil {
		return err
	}
	imports := regexp.MustCompile(`(?m)^imports = .*\n`) // they are the machine's
	return os.WriteFile(n.Config(), imports.ReplaceAll(out, nil), 0o644)
}

// Config is containerd's configuration file.
func (n *Node) Config() string { return n.path("config.toml") }

// Launch starts a containerd that has been stopped, with its configuration as it is now.
func (n *Node) Launch(ctx context.Context) error {
	log, err := os.OpenFile(n.Log(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	n.cmd = n.Host.Command("containerd", "--config", n.path("config.toml"))
	n.cmd.Stdout, n.cmd.Stderr = log, log
	if err := n.cmd.Start(); err != nil {
		return err
	}
	cmd, done := n.cmd, make(chan struct{})
	n.done = done
	go func() { cmd.Wait(); close(done) }()
	if n.conn, err = grpc.NewClient("unix://"+n.path("sock"), grpc.WithTransportCredentials(insecure.NewCredentials())); err != nil {
		return err
	}
	n.Images, n.Runtime = cri.NewImageServiceClient(n.conn), cri.NewRuntimeServiceClient(n.conn)
	err = benchlab.Wait(ctx, time.Minute, func() error {
		select {
		case <-n.done:
			return errors.New("it has ended")
		default:
		}
		_, err := n.Runtime.Version(ctx, &cri.VersionRequest{})
		return err
	})
	if err != nil {
		b, _ := os.ReadFile(n.Log())
		n.Kill()
		return fmt.Errorf("containerd does not answer: %w: %s", err, b[max(0, len(b)-2000):])
	}
	return nil
}

func (n *Node) path(name string) string { return filepath.Join(n.Dir, name) }
func (n *Node) certs() string           { return n.path("certs/" + lab.OriginAddr) }

// Log is containerd's log.
func (n *Node) Log() string { return n.path("log") }

func (n *Node) config(o Options) string {
	if o.Snapshotter == "" {
		o.Snapshotter = "muster"
	}
	proxy := fmt.Sprintf(`[proxy_plugins.muster]
  type = "snapshot"
  address = %q
  [proxy_plugins.muster.exports]
    enable_remote_snapshot_annotations = "true"`, n.Host.Socket())
	if o.Stock {
		proxy, o.Snapshotter = "", "overlayfs"
	}
	tuning := ""
	if o.FastPulls {
		tuning = fastPulls
	}
	return fmt.Sprintf(`version = 2
root = %q
state = %q
disabled_plugins = ["io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.internal.v1.tracing"]
[debug]
  level = "warn"
[grpc]
  address = %q
%s
[plugins."io.containerd.nri.v1.nri"]
  disable = true # its socket is the machine's
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = %q
  disable_apparmor = true
  restrict_oom_score_adj = true
  disable_cgroup = true
%[10]s  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = %[6]q
    conf_dir = %[6]q
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = %[7]q
    disable_snapshot_annotations = %[9]t
    discard_unpacked_layers = true
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = %[8]q
`, n.path("root"), n.path("state"), n.path("sock"), proxy, o.Pause, n.path("none"), o.Snapshotter, n.path("certs"), o.Stock, tuning)
}

// Kill kills containerd. What it runs goes on.
func (n *Node) Kill() { n.signal(syscall.SIGKILL) }

// Stop ends containerd as a service manager does. What it runs goes on.
func (n *Node) Stop() { n.signal(syscall.SIGTERM) }

func (n *Node) signal(s syscall.Signal) {
	if n.conn != nil {
		_ = n.conn.Close()
	}
	select {
	case <-n.done: // its PID may be another process's by now
		return
	default:
	}
	if pid, err := lab.PID(n.cmd); err == nil {
		_ = syscall.Kill(pid, s)
	}
	<-n.done
}

// Command is a call of ctr, not yet started.
func (n *Node) Command(args ...string) *exec.Cmd {
	cmd := n.Host.Command("ctr", append([]string{"--address", n.path("sock")}, args...)...)
	cmd.Env = append(os.Environ(), "CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS=1")
	return cmd
}

// Ctr asks containerd by its own command.
func (n *Node) Ctr(ctx context.Context, args ...string) (string, error) {
	cmd := n.Command(args...)
	stop := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	defer stop()
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("ctr %s: %w: %s", strings.Join(args, " "), err, out[max(0, len(out)-3000):])
	}
	return string(out), err
}

// Pull pulls an image over the CRI.
func (n *Node) Pull(ctx context.Context, ref string) error {
	_, err := n.Images.PullImage(ctx, &cri.PullImageRequest{Image: &cri.ImageSpec{Image: ref}})
	return err
}
