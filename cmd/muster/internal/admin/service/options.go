package service

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/credprovider"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// agentOptions translates the configuration.
func (d *Daemon) agentOptions() (agent.Options, error) {
	cfg := &d.o.Config
	o := agent.Options{
		Name:     d.o.Identity.Name(),
		Identity: d.o.Identity,
		Version:  d.o.Version,
		Tool:     "muster " + d.o.Version,
		Store:    d.o.Store,
		Group:    d.o.Group,
		ExitCode: d.o.ExitCode,
		Log:      slog.Default(),
		Audit:    d.o.Audit,

		Socket:      cfg.Agent.Socket,
		Mounts:      cfg.Agent.Mounts,
		Metrics:     cfg.Agent.Metrics,
		Spare:       cfg.Agent.Spare,
		FetchOn:     cfg.Agent.FetchOn,
		ServeOthers: cfg.Agent.ServeOthers,
		Requests:    cfg.Agent.Requests,
		Drain:       cfg.Agent.Drain,
		Patience:    cfg.Origin.Patience,
		Prestage:    cfg.Prestage,

		TrimUserCache:    trimUserCache,
		OwnerCredentials: d.o.OwnerCredentials,
		NodeCredentials:  credprovider.Lookup(cfg.Containerd.CredentialProviderConfig, cfg.Containerd.CredentialProviderBinDir),
		FileSecret:       func(image string) map[string]string { return d.registries.Load().FileSecret(image) },

		BusyCPU:       cfg.Agent.BusyCPU,
		BusyBandwidth: int64(cfg.Agent.BusyBandwidth),

		SpanSize: int64(cfg.Index.SpanSize),
		NoIndex:  !cfg.Index.Use,
		Trust:    agent.Trust(cfg.Index.Trust),
		Push:     cfg.Index.Push,

		TrustAttached: cfg.Index.TrustAttached,

		RequireLazy: cfg.Containerd.RequireLazy,
		Trees:       cfg.Containerd.Trees,
		Unpack:      cfg.Containerd.Unpack,
		DiskLimit:   cfg.Containerd.DiskLimit,

		CheckPolicy: d.checkPolicy,
		PolicyName:  d.policyName,
		Approve:     d.approve,
		JobRuns:     d.o.JobRuns,
		MayStageOn:  d.mayStageOn,

		Seed:      func(node string) bool { return IsSeed(cfg, node) },
		Scheduler: func(node string) bool { return hostlist.Match(cfg.Cluster.Schedulers, node) },
		Images:    func(ref string) error { return AllowImage(&d.registries.Load().Config, ref) },
		Repository: func(ref string, secret map[string]string) (origin.Repository, error) {
			return d.registries.Load().ForJob(ref, secret)
		},
		Mirror: agent.MirrorOptions{
			Listen:   cfg.Mirror.Listen,
			Registry: cfg.Mirror.Registry,
			Repository: func(ref string, cred origin.Credential) (origin.Repository, error) {
				return d.registries.Load().ForMirror(ref, cred)
			},
		},
		MountConf: agent.MountConf{
			Quota:        d.o.Store.Quota(),
			AllowNetwork: cfg.Store.AllowNetworkFS,
			SELinux:      cfg.Agent.SELinuxContext,
			Log:          d.o.MountLog,
		},
	}
	if name := cfg.Agent.Name; name != "" && name != o.Name {
		return o, fmt.Errorf("%w: agent.name is %s, but the certificate in %s was issued to %s",
			ErrConfig, name, cfg.Cluster.Keys, o.Name)
	}
	var credentials origin.Credentials
	if cfg.Agent.AuthFile != "" {
		credentials = origin.AuthFile(cfg.Agent.AuthFile)
		o.PrestageLogin = func(ctx context.Context, image string) (map[string]string, error) {
			ref, err := origin.ParseReference(image)
			if err != nil {
				return nil, err
			}
			return registries.Secret(ctx, &d.registries.Load().Config, ref, credentials)
		}
	}
	for _, s := range cfg.Agent.Admins {
		uid, _ := strconv.ParseUint(s, 10, 32) // validated by config.Load
		o.Admins = append(o.Admins, uint32(uid))
	}
	var err error
	o.IndexLocation, err = registries.IndexLocation(cfg, d.o.Version, locationCredentials(credentials, o.NodeCredentials))
	if err != nil {
		return o, fmt.Errorf("%w: %w", ErrConfig, err)
	}
	err = d.setNetwork(&o)
	return o, err
}

// locationCredentials tries agent.auth-file, and then kubelet's credential providers. Either may be nil.
func locationCredentials(file origin.Credentials, node func(context.Context, string) (map[string]string, error)) origin.Credentials {
	if node == nil {
		return file
	}
	return func(ctx context.Context, host, repository string) (cred origin.Credential, fileErr error) {
		if file != nil {
			cred, fileErr = file(ctx, host, repository)
		}
		if !cred.Empty() {
			return cred, nil
		}
		secret, err := node(ctx, host+"/"+repository)
		if len(secret) == 0 {
			return cred, errors.Join(fileErr, err)
		}
		return origin.Secrets(secret).Credentials()(ctx, host, repository)
	}
}
