package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/install"
)

type runtimeInstaller func(install.Runtime, context.Context, *install.Change) error

func (a *app) installRuntime(name, short, long, file string, apply runtimeInstaller) (*cobra.Command, *install.Runtime) {
	var r install.Runtime
	c := &cobra.Command{
		Use: name, Short: short, Args: arguments(cobra.NoArgs),
		Long: long + `

Files are edited in place, with a backup (FILE.before-muster-TIME). While the agent is down, pulls through the mirror
fall back to the registry.`,
	}
	change := a.changesFiles(c, func(ctx context.Context, change *install.Change) error {
		r.Mirror, r.Socket = a.cfg.Mirror.Listen, a.cfg.Agent.Socket
		if r.Mirror == "" && !change.Undo {
			return usagef("mirror.listen is not set: add 'mirror: {listen: 127.0.0.1:746}' to %s and restart the agent", DefaultConfigFile)
		}
		return apply(r, ctx, change)
	})
	c.Flags().StringVar(&r.File, "conf", file, "the configuration file to edit")
	c.Flags().BoolVar(&change.Undo, "undo", false, "restore the configuration")
	return c, &r
}

func (a *app) installContainerd() *cobra.Command {
	c, r := a.installRuntime("containerd", "make containerd and Kubernetes pull through this node's agent",
		`Adds the agent's mirror to the default hosts.toml and to that of each registry. Registers their directory and the
agent's snapshotter in containerd's configuration.`, install.ContainerdConfig, install.Runtime.Containerd)
	c.Flags().BoolVar(&r.MirrorsOnly, "mirrors-only", false, "edit only hosts.toml, which needs no restart")
	c.Flags().BoolVar(&r.Snapshotter, "snapshotter", false, "also mount Kubernetes images lazily; pods then need the agent to start")
	c.Flags().BoolVar(&r.Restart, "restart", false, "restart containerd if its configuration changed; containers keep running")
	return c
}

func (a *app) installPodman() *cobra.Command {
	c, r := a.installRuntime("podman", "make podman, CRI-O, buildah and skopeo pull through this node's agent",
		`Writes a registries.conf drop-in that adds the agent as a mirror of each registry.`,
		"/etc/containers/registries.conf.d/50-muster.conf", install.Runtime.Podman)
	c.Flags().StringSliceVar(&r.Registries, "registries", []string{"docker.io", "ghcr.io", "quay.io", "registry.k8s.io", "nvcr.io"},
		"registries to mirror; podman has no wildcard for all")
	return c
}

func (a *app) installDocker() *cobra.Command {
	c, r := a.installRuntime("docker", "make docker pull from Docker Hub through this node's agent",
		`Adds the agent's mirror to daemon.json. Docker uses mirrors only for Docker Hub.`, "/etc/docker/daemon.json", install.Runtime.Docker)
	c.Flags().BoolVar(&r.Restart, "restart", false, "reload docker's configuration; containers keep running")
	return c
}
