// Package config defines muster's settings and loads them from a file, the environment and flags.
package config

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// DefaultFile is read when it exists and --config does not name another.
const DefaultFile = "/etc/muster/agent.yaml"

// Config is every setting of muster. A key of the file such as store.dir is also the flag --store-dir
// and the variable MUSTER_STORE_DIR; a flag wins over a variable, a variable over the file.
// configs/agent.yaml explains how to choose the values.
type Config struct {
	Store struct {
		Dir            string `mapstructure:"dir" help:"cache directory; default: /var/lib/muster for root, otherwise a local per-user directory"`
		Quota          Size   `mapstructure:"quota" help:"cache size limit; 0: half of the free space"`
		AllowNetworkFS bool   `mapstructure:"allow-network-fs" help:"allow the cache on a network file system"`
	} `mapstructure:"store"`
	Origin struct {
		Connections     int           `mapstructure:"connections" help:"concurrent requests per registry host, for all jobs together; 0: agent.requests in the agent, otherwise up to 32"`
		Patience        time.Duration `mapstructure:"patience" help:"how long to retry an unresponsive registry; 0: 5m, or 1m in the agent"`
		ResolvePatience time.Duration `mapstructure:"resolve-patience" help:"how long to retry manifest and token requests; the last attempt may add 10s; 0: 20s"`
		PlainHTTP       []string      `mapstructure:"plain-http" help:"registries (host or host:port) to contact without TLS, in addition to localhost"`
		CertsDir        string        `mapstructure:"certs-dir" help:"directory of containerd's hosts.toml files: mirrors, CAs and client certificates"`
		Proxy           string        `mapstructure:"proxy" help:"proxy for registries, such as http://squid:3128; empty: HTTPS_PROXY and HTTP_PROXY"`
		NoProxy         []string      `mapstructure:"no-proxy" help:"hosts, domains and networks to contact without the proxy, in addition to NO_PROXY"`
	} `mapstructure:"origin"`
	Pull  string `mapstructure:"pull" help:"when to ask the registry what a tag means: always, missing (unless a version is cached) or never"`
	Index struct {
		SpanSize      Size   `mapstructure:"span-size" help:"uncompressed bytes between seek points in new layer indexes; 0: 512KiB"`
		Use           bool   `mapstructure:"use" help:"use a SOCI index that is attached to the image"`
		Trust         string `mapstructure:"trust" help:"which layer indexes are cached for later jobs: builder, two or self"`
		TrustAttached bool   `mapstructure:"trust-attached" help:"use an attached index also for an image that is named by its digest or approved by policy.command"`
		Location      string `mapstructure:"location" help:"directory or REGISTRY/REPOSITORY that keeps indexes and startup profiles of any image; commands and agents write to it"`
		Push          bool   `mapstructure:"push" help:"attach new indexes to the image in its registry, with the job user's credentials"`
	} `mapstructure:"index"`
	Cores int `mapstructure:"cores" help:"CPU cores for commands that open an image themselves (run, mount); 0: automatic"`
	Run   struct {
		Runtime      string `mapstructure:"runtime" help:"has no effect; accepts runc, crun, bwrap, ch-run, apptainer and builtin"`
		WritableSize Size   `mapstructure:"writable-size" help:"memory limit of the container's writable layer; 0: half of the memory"`
		Share        bool   `mapstructure:"share" help:"share pulls through the node's agent or, without one, between a job's tasks over TCP"`
		ShareFiles   bool   `mapstructure:"share-files" help:"single-node commands also get image files on a shared file system from the node's agent"`
	} `mapstructure:"run"`
	Apptainer struct {
		Convert bool `mapstructure:"convert" help:"behind 'muster activate', convert a mounted image to a SIF in the background"`
	} `mapstructure:"apptainer"`
	Policy struct {
		Command      string `mapstructure:"command" help:"program that decides whether an image may run; empty: all may"`
		JobNodesOnly bool   `mapstructure:"job-nodes-only" help:"users may stage images on other nodes only if they have a running job there"`
	} `mapstructure:"policy"`
	Log struct {
		// Level is debug, info, warn or error.
		Level  string `mapstructure:"level" help:"debug, info, warn or error"`
		Format string `mapstructure:"format" help:"text, json or auto (sentences from a user's commands; from services and at level debug, text on a terminal and otherwise json)"`
	} `mapstructure:"log"`
	Agent struct {
		Name           string `mapstructure:"name" help:"this node's name in the scheduler; default: the name in its certificate"`
		Socket         string `mapstructure:"socket" help:"socket on which commands, hooks and mounts reach the agent"`
		Mounts         string `mapstructure:"mounts" help:"directory for the mount points of staged images"`
		SELinuxContext string `mapstructure:"selinux-context" help:"SELinux context of files in mounted images; empty: the system default"`
		Metrics        string `mapstructure:"metrics" help:"listen address for /metrics and /healthz, such as :9464; empty: disabled"`
		// Pprof has no authentication: any local user can read the profiles.
		Pprof            string        `mapstructure:"pprof" help:"loopback address for Go profiles under /debug/pprof/; empty: disabled"`
		Admins           []string      `mapstructure:"admins" help:"user IDs, besides root, that may stage for others and see all jobs and nodes"`
		Registries       []string      `mapstructure:"registries" help:"allowed registries, as glob patterns; empty: all"`
		AuthFile         string        `mapstructure:"auth-file" help:"Docker or Podman credentials file for the images in 'prestage' and for index.location"`
		RegistryNetworks []string      `mapstructure:"registry-networks" help:"private, loopback and link-local networks that the agent may pull from"`
		Drain            time.Duration `mapstructure:"drain" help:"how long to wait for staging in progress after SIGTERM"`
		// Requests times the number of seeds is what a registry gets at once.
		Requests int           `mapstructure:"requests" help:"concurrent registry requests per staging operation on this node"`
		Spare    time.Duration `mapstructure:"spare" help:"how long to keep an idle mount for the same user's next job; 0: disabled"`
		// FetchOn and ServeOthers decide how much a running job has its node for itself.
		FetchOn       bool `mapstructure:"fetch-on" help:"continue background fetching while a job's tasks run on this node"`
		ServeOthers   bool `mapstructure:"serve-others" help:"serve the nodes of other jobs while a job's tasks run on this node"`
		BusyCPU       int  `mapstructure:"busy-cpu" help:"percent of all cores, besides idle time, for background work while tasks run"`
		BusyBandwidth Size `mapstructure:"busy-bandwidth" help:"disk and network bytes per second for background work while tasks run"`
	} `mapstructure:"agent"`
	Network struct {
		Control    string   `mapstructure:"control" help:"address, network (CIDR) or interface for gossip; default: the one that leads to cluster.join"`
		Data       []string `mapstructure:"data" help:"networks (CIDR) or interfaces for image data; empty: unrestricted"`
		Port       int      `mapstructure:"port" help:"TCP port for peers; must be the same on all nodes"`
		GossipPort int      `mapstructure:"gossip-port" help:"TCP and UDP port for gossip, and the default port in cluster.join"`
	} `mapstructure:"network"`
	Cluster struct {
		Keys       string   `mapstructure:"keys" help:"directory with this node's ca.pem, host.pem, host.key and gossip.keys"`
		Issuer     string   `mapstructure:"issuer" help:"host[:port] of 'muster agent issue', for certificate renewal; empty: renew manually"`
		Join       []string `mapstructure:"join" help:"gossip members to contact at startup: host lists, host:port, file:/path or dns:name"`
		Seeds      []string `mapstructure:"seeds" help:"nodes that can reach registries, as host lists or glob patterns; empty: all"`
		Groups     []string `mapstructure:"groups" help:"nodes that share an uplink: a host list per group, or file:/path; empty: Slurm's topology"`
		Schedulers []string `mapstructure:"schedulers" help:"scheduler nodes that may announce jobs, as host lists or glob patterns"`
		Hosts      int      `mapstructure:"hosts" help:"approximate cluster size, for tuning gossip; 0: the number of nodes in slurm.conf"`
	} `mapstructure:"cluster"`
	Hooks struct {
		Jobs     string        `mapstructure:"jobs" help:"directory for the hooks' job state"`
		Deadline time.Duration `mapstructure:"deadline" help:"how long a prolog waits for an image"`
		Patience time.Duration `mapstructure:"patience" help:"how long a job step waits for its image"`
		Retries  int           `mapstructure:"retries" help:"how often a job is requeued after a transient failure before it is held"`
		// Containers must be writable by all users, and on a local file system that supports an overlay's upper layer.
		Containers string `mapstructure:"containers" help:"node-local directory for what jobs write in named containers"`
		// SlurmUser may announce jobs to their nodes, as root may.
		SlurmUser string `mapstructure:"slurm-user" help:"the account that slurmctld runs as (SlurmUser), if not root"`
		// PyxisDefaults replace the settings that a site had in enroot.conf.
		PyxisDefaults []string `mapstructure:"pyxis-defaults" help:"default options of steps that use pyxis's --container-image"`
	} `mapstructure:"hooks"`
	Entry  entry.Config `mapstructure:"entry"`
	Mirror struct {
		Listen   string `mapstructure:"listen" help:"loopback address of the registry mirror, such as 127.0.0.1:746; empty: disabled"`
		Registry string `mapstructure:"registry" help:"registry for mirror requests that name none, such as Docker's"`
	} `mapstructure:"mirror"`
	Containerd struct {
		RequireLazy bool     `mapstructure:"require-lazy" help:"refuse images that need whole layers downloaded before mounting"`
		Trees       []string `mapstructure:"trees" help:"directories of unpacked layers, such as /cvmfs/unpacked.cern.ch"`
		Unpack      []string `mapstructure:"unpack" help:"repositories whose images are never mounted lazily, even with require-lazy"`
		DiskLimit   int      `mapstructure:"disk-limit" help:"disk usage in percent above which unused images are deleted from the cache; 0: none"`

		CredentialProviderConfig string `mapstructure:"credential-provider-config" help:"kubelet's --image-credential-provider-config, for renewing credentials, prestaging and index.location"`
		CredentialProviderBinDir string `mapstructure:"credential-provider-bin-dir" help:"kubelet's --image-credential-provider-bin-dir"`
	} `mapstructure:"containerd"`
	Prestage []string `mapstructure:"prestage" help:"images that the agent fetches at startup, preferring peers"`

	privateStore bool // see UsePrivateStore
}

// Default is the configuration of a host without any file. Zeros leave the choice to the package that
// uses them.
func Default() Config {
	var c Config
	c.Origin.CertsDir = "/etc/containerd/certs.d"
	c.Pull = string(control.PullAlways)
	c.Index.Use = true
	c.Run.Share = true
	c.Apptainer.Convert = true
	c.Index.Trust = string(agent.TrustTwo)
	c.Agent.Socket = control.DefaultSocket
	c.Agent.Mounts = "/run/muster/mounts"
	for _, n := range origin.SiteNetworks {
		c.Agent.RegistryNetworks = append(c.Agent.RegistryNetworks, n.String())
	}
	c.Agent.Drain = 20 * time.Second
	c.Agent.Requests = 32
	c.Agent.FetchOn, c.Agent.ServeOthers = true, true
	c.Agent.BusyCPU, c.Agent.BusyBandwidth = 1, 1e9
	c.Hooks.Jobs = "/run/muster/jobs"
	c.Hooks.Deadline = 10 * time.Second
	c.Hooks.Patience = 15 * time.Minute
	c.Hooks.Retries = 3
	c.Hooks.Containers = "/var/tmp"
	c.Hooks.SlurmUser = "slurm"
	c.Hooks.PyxisDefaults = []string{"container-writable", "container-mount-home"}
	c.Entry.Profiles = []string{"accounts", "cvmfs", "hugepages", "infiniband", "kfd", "munge", "nvidia", "pmix", "shm"}
	c.Entry.CDIDirs = []string{"/etc/cdi", "/var/run/cdi"}
	c.Policy.JobNodesOnly = true
	c.Network.Port = 7464
	c.Network.GossipPort = 7946
	c.Cluster.Keys = "/etc/muster/keys"
	c.Mirror.Registry = "docker.io"
	c.Log.Level = "warn"
	c.Log.Format = "auto"
	return c
}

// PullPolicy returns the setting "pull".
func (c *Config) PullPolicy() control.Pull {
	policy, _ := control.ParsePull(c.Pull) // see check
	return policy
}

// StoreDir is where the store is: as configured, else the place that fits who runs muster.
func (c *Config) StoreDir() (string, error) {
	if c.Store.Dir != "" {
		return hostpath.Abs(c.Store.Dir)
	}
	return store.DefaultDir()
}

// OpenStore opens the cache in StoreDir.
func (c *Config) OpenStore() (*store.Store, error) {
	st, err := c.openStore()
	if errors.Is(err, store.ErrHost) && c.Store.Dir == "" { // another node has just claimed the default, so there is a new one
		return c.openStore()
	}
	return st, err
}

func (c *Config) openStore() (*store.Store, error) {
	dir, err := c.StoreDir()
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return store.Open(dir, store.Options{
		Quota: int64(c.Store.Quota), AllowNetwork: c.Store.AllowNetworkFS, Private: c.privateStore, Logger: slog.Default(),
	})
}

// UsePrivateStore replaces the node's cache by a temporary one in dir, which only this process uses.
func (c *Config) UsePrivateStore(dir string) {
	c.Store.Dir, c.Store.Quota, c.privateStore = dir, 0, true
}

// NearestExisting returns dir, or its closest parent that exists: muster creates directories on first use.
func NearestExisting(dir string) string {
	if _, err := os.Stat(dir); err == nil || dir == filepath.Dir(dir) {
		return dir
	}
	return NearestExisting(filepath.Dir(dir))
}
