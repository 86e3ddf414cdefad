package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/credprovider"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/issuer"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/node"
)

func (a *app) kubernetesCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "kubernetes",
		Short: "the programs that muster's Helm chart runs",
		Long:  `The pods of muster's Helm chart run these commands. You do not need to run them yourself.`,
	}
	c.AddCommand(a.kubernetesIssuer(), a.kubernetesNode(), a.kubernetesWatch())
	for _, sub := range c.Commands() {
		sub.Args = arguments(cobra.NoArgs)
		sub.PreRun = func(*cobra.Command, []string) { a.level.Set(min(a.level.Level(), slog.LevelInfo)) }
	}
	return c
}

func (a *app) kubernetesIssuer() *cobra.Command {
	var i issuer.Issuer
	var ip string
	var port int
	c := &cobra.Command{
		Use:   "issuer",
		Short: "issue certificates to node pods and remove startup taints",
		Long: `Runs in the muster-issuer pod. Keeps the cluster's CA in a Secret, issues each node pod a certificate for its node,
and publishes the addresses that new nodes need. Removes the startup taint from a node when its pod is ready.`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if _, err := netip.ParseAddr(ip); err != nil || i.Dir == "" || i.Life <= 0 {
				return usagef("--ip must be an IP address, --dir must be set, and --life must be positive")
			}
			if i.API, err = api.InCluster(api.ServiceAccountDir); err != nil {
				return err
			}
			i.Address = net.JoinHostPort(ip, strconv.Itoa(port))
			l, err := net.Listen("tcp", i.Address)
			if err != nil {
				return err
			}
			return i.Run(cmd.Context(), l)
		},
	}
	f := c.Flags()
	f.StringVar(&ip, "ip", "", "this pod's address")
	f.IntVar(&port, "port", 7465, "port to listen on")
	f.StringVar(&i.Dir, "dir", "", "private directory for a copy of the CA")
	f.DurationVar(&i.Life, "life", 30*24*time.Hour, "how long certificates are valid")
	f.StringVar(&i.Taint, "taint", "", "key of the startup taint (default: none)")
	f.DurationVar(&i.TaintTimeout, "taint-timeout", 10*time.Minute, "age of a node at which its taint is removed in any case")
	return c
}

// nodeFlags are the options of 'muster kubernetes node' that are not fields of node.Pod.
type nodeFlags struct{ ip, probe, metrics, authFile, podRoot, image string }

func (a *app) kubernetesNode() *cobra.Command {
	var p node.Pod
	var o nodeFlags
	c := &cobra.Command{
		Use:   "node",
		Short: "install and upgrade muster on the node that this pod runs on",
		Long: `Runs in the DaemonSet's privileged pod. Enrolls the node, installs the agent as a systemd service, has containerd
configured and prestages images. It is ready while containers can start with muster. The agent keeps running when it ends.`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if p.IP, err = netip.ParseAddr(o.ip); err != nil || p.Node == "" || a.configFile == "" {
				return usagef("--name and --config must be set, and --ip must be an IP address")
			}
			if o.podRoot != "" {
				return a.manageNode(cmd.Context(), &p, o)
			}
			root := node.PodRoot()
			err = node.RunOnHost(cmd.Context(), append(os.Args[1:], "--pod-root="+root, "--config="+root+a.configFile))
			if exit := new(exec.ExitError); errors.As(err, &exit) && exit.Exited() {
				return &coded{exit.ExitCode(), errSaid}
			}
			return err
		},
	}
	f, in := c.Flags(), &p.Installation
	f.StringVar(&p.Node, "name", "", "the node's name in Kubernetes")
	f.StringVar(&p.Name, "pod-name", "", "this pod's name, for its events")
	f.StringVar(&in.Pod, "pod-uid", "", "this pod's UID")
	f.StringVar(&o.image, "pod-image", "", "this pod's image, which is never mounted lazily")
	f.StringVar(&o.ip, "ip", "", "the node's address")
	f.StringVar(&o.probe, "probe", "127.0.0.1:7467", "listen address for readiness probes")
	f.StringVar(&o.metrics, "metrics", "", "listen address for the pod's /metrics (default: none)")
	f.StringVar(&p.TokenFile, "token-file", "/var/run/secrets/muster/token", "service account token for the issuer")
	f.BoolVar(&in.Snapshotter, "snapshotter", true, "mount images lazily; otherwise only use the mirror")
	f.StringVar(&in.Dir, "install-dir", "/opt/muster", "directory on the node for bin/muster")
	f.StringVar(&in.Containerd, "containerd-config", install.ContainerdConfig, "containerd's configuration on the node")
	f.StringVar(&in.ContainerdUnit, "containerd-unit", "containerd.service", "containerd's systemd unit")
	f.StringArrayVar(&in.Environment, "env", nil, "NAME=VALUE for the agent's environment; can be repeated")
	f.DurationVar(&in.UninstallAfter, "uninstall-after", 10*time.Minute, "how long muster stays on a node without this pod")
	f.DurationVar(&in.FailOpenAfter, "fail-open-after", 2*time.Minute, "how long muster may fail before containerd stops using it")
	f.StringArrayVar(&p.Prestage.Images, "image", nil, "an image to prestage; can be repeated")
	f.StringVar(&o.authFile, "image-auth-file", "", "Docker credentials file for those images")
	f.DurationVar(&p.Prestage.Timeout, "image-timeout", 10*time.Minute, "how long readiness waits for those images")
	f.StringVar(&p.IndexAuthFile, "index-auth-file", "", "Docker credentials file for the agent's index.location")
	f.StringVar(&o.podRoot, "pod-root", "", "")
	f.Lookup("pod-root").Hidden = true
	return c
}

// manageNode runs in the node's mount namespace. The pod's own files are under o.podRoot.
func (a *app) manageNode(ctx context.Context, p *node.Pod, o nodeFlags) (err error) {
	if p.Settings, err = input.ReadText(a.configFile); err != nil {
		return err
	}
	if p.API, err = api.InCluster(o.podRoot + api.ServiceAccountDir); err != nil {
		return err
	}
	p.Host, p.TokenFile = host.Local(), o.podRoot+p.TokenFile
	p.Installation.Namespace, p.Installation.Mirror = p.API.Namespace, a.cfg.Mirror.Listen
	p.Installation.Node, p.Installation.Essential = p.Node, []string{o.image}
	p.Installation.Store, p.Installation.DiskLimit = a.cfg.Store.Dir, a.cfg.Containerd.DiskLimit
	if a.cfg.Origin.CertsDir != config.Default().Origin.CertsDir {
		p.Installation.CertsDir = a.cfg.Origin.CertsDir
	}
	if p.IndexAuthFile != "" {
		p.IndexAuthFile, p.Installation.AuthFile = o.podRoot+p.IndexAuthFile, host.AuthFile
	}
	if a.cfg.Containerd.CredentialProviderConfig == "" {
		p.Installation.ProviderConfig, p.Installation.ProviderBinDir = credprovider.OfKubelet("/proc")
	}
	if _, err := host.AgentConfig(p.Settings, p.IP, p.Installation); err != nil {
		return usage(err)
	}
	p.Prestage.Secret = func(ctx context.Context, image string) (map[string]string, error) {
		ref, err := origin.ParseReference(image)
		if err != nil || o.authFile == "" {
			return nil, err
		}
		return registries.Secret(ctx, &a.cfg, ref, origin.AuthFile(o.podRoot+o.authFile))
	}
	program, err := os.Open("/proc/self/exe")
	if err != nil {
		return err
	}
	defer program.Close()
	p.Program, p.Agent = program, a.control
	l, err := net.Listen("tcp", o.probe)
	if err != nil {
		return err
	}
	if o.metrics != "" {
		if p.Metrics, err = net.Listen("tcp", o.metrics); err != nil {
			return err
		}
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { node.CopyAgentLog(ctx) })
	return p.Run(ctx, l)
}

func (a *app) kubernetesWatch() *cobra.Command {
	return &cobra.Command{
		Use:   "watch",
		Short: "keep containerd working on this node, and remove muster once its DaemonSet is gone",
		Long: `Runs on each node as muster-kubernetes.service. Configures containerd, and does so again whenever containers cannot
start with muster. If that does not help, returns containerd to its own snapshotter until muster works again.

After the chart is uninstalled, it switches containerd back, waits until no container uses a muster mount, and deletes
the agent, its cache and itself.`,
		Run: func(cmd *cobra.Command, _ []string) { host.Local().Watch(cmd.Context(), time.Second) },
	}
}
