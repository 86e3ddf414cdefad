// Package config defines muster's settings and loads them from a file, the environment and flags.
package config

import (
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// DefaultFile is read when it exists and --config does not name another.
const DefaultFile = "/etc/muster/agent.yaml"

// Config is every setting of muster. A key of the file such as store.dir is also the flag --store-dir
// and the variable MUSTER_STORE_DIR; a flag wins over a variable, a variable over the file.
type Config struct {
	Store struct {
		// Dir holds what was fetched and is shared by every muster of this host and user. It must be
		// on a disk of this host: two hosts must never share one, and on tmpfs it takes memory from the
		// jobs. Too small a disk means that images are fetched again and again.
		Dir string `mapstructure:"dir" help:"directory of what was fetched; default /var/lib/muster for root, else a local directory of the user"`
		// Quota is the most bytes the store takes on disk. Beyond it whole blobs that no mount uses are
		// evicted, the longest unused first. An image larger than the quota runs, but fetches again what
		// was evicted. Zero is half of the free space, at most 200 GB.
		Quota Size `mapstructure:"quota" help:"largest size of the store; 0: half of the free space, at most 200GB"`
		// AllowNetworkFS permits a store on NFS, Lustre, GPFS and the like. It is slow, and corrupts
		// nothing only as long as one host uses the directory.
		AllowNetworkFS bool `mapstructure:"allow-network-fs" help:"allow the store on a network file system"`
	} `mapstructure:"store"`
	Origin struct {
		// Connections bounds the connections to one registry host. One connection rarely fills a fast
		// link; very many make a registry answer 429.
		Connections int `mapstructure:"connections" help:"most connections to one registry at a time"`
		// Patience is how long an unreachable registry is asked again before a reader gets an error.
		// Short: a restart of the registry kills jobs. Long: a job hangs although nobody will repair it.
		Patience time.Duration `mapstructure:"patience" help:"how long to go on asking a registry that does not answer"`
		// ResolvePatience is the same for names, logins and indexes, where a person waits who may have mistyped.
		ResolvePatience time.Duration `mapstructure:"resolve-patience" help:"how long to go on asking for a manifest or a login"`
		// PlainHTTP lists registries (host or host:port) that are asked without TLS. localhost always is.
		PlainHTTP []string `mapstructure:"plain-http" help:"registries to ask without TLS"`
		// CertsDir is containerd's directory of hosts.toml files: mirrors, CA files, client certificates.
		CertsDir string `mapstructure:"certs-dir" help:"directory of containerd's hosts.toml files"`
	} `mapstructure:"origin"`
	Index struct {
		// SpanSize is the inflated size after which a ztoc has the next restart point. Small: less is
		// inflated for one read, but each span costs up to 32 KiB of window. Large: the other way round.
		SpanSize Size `mapstructure:"span-size" help:"inflated bytes between restart points of indexes that are built"`
		// Use looks for an index beside the image (SOCI). Without it a first run builds one's own.
		Use bool `mapstructure:"use" help:"use an index that is found beside the image"`
		// Trust decides who can show this host's jobs files that are not in the image: any host of a job, two that lie together, or none.
		Trust string `mapstructure:"trust" help:"who has to have built an index before the agent keeps it for later jobs: builder, two or self"`
		// Push needs users who may push to the image's repository.
		Push bool `mapstructure:"push" help:"have the agent push the index of an image that came without, as the job's user"`
	} `mapstructure:"index"`
	// Cores is how many cores may inflate and hash at a time. A running job wants its cores for itself.
	Cores int `mapstructure:"cores" help:"cores to inflate and hash with; 0: all"`
	Run   struct {
		// Runtime starts the command: see muster run --help. Empty chooses what is installed.
		Runtime string `mapstructure:"runtime" help:"what starts commands in images: runc, crun, bwrap, ch-run, apptainer or builtin"`
		// WritableSize bounds what a command may write into its image, which is memory.
		WritableSize Size `mapstructure:"writable-size" help:"most memory for what a command writes into its image; 0: half of the memory"`
	} `mapstructure:"run"`
	Log struct {
		// Level is debug, info, warn or error.
		Level string `mapstructure:"level" help:"debug, info, warn or error"`
		// Format is text or json; auto is text on a terminal and json elsewhere.
		Format string `mapstructure:"format" help:"text, json or auto: json when not on a terminal"`
	} `mapstructure:"log"`
	Agent struct {
		// Name is the scheduler's name of this node: what host lists say. It has to be the name in the certificate.
		Name string `mapstructure:"name" help:"the scheduler's name of this node; default the name in its certificate"`
		// Socket is where commands, hooks and mounts find the agent.
		Socket string `mapstructure:"socket" help:"the agent's socket"`
		// Mounts is the directory of mount points. On a tmpfs nothing of it is left after a reboot.
		Mounts string `mapstructure:"mounts" help:"directory of the mount points of staged images"`
		// SELinuxContext is what an enforcing host wants of files that containers use.
		SELinuxContext string `mapstructure:"selinux-context" help:"SELinux context of mounted images' files; empty: the host's default"`
		// Metrics is an address for Prometheus. It tells how much moves, not what.
		Metrics string `mapstructure:"metrics" help:"address of /metrics and /healthz; empty: none"`
		// Pprof has no authentication: any local user can read the profiles.
		Pprof string `mapstructure:"pprof" help:"loopback address for Go profiles under /debug/pprof/; empty: disabled"`
		// Admins are user ids that may stage, and end stages, for others.
		Admins []string `mapstructure:"admins" help:"user ids that may stage for others, besides root"`
		// Registries limits where the daemon, which reaches more than users do, fetches from.
		Registries []string `mapstructure:"registries" help:"registries that images may come from, as patterns; empty: all"`
		// AuthFile is for root's eyes. Jobs bring their users' logins; this is for what nobody has asked for.
		AuthFile string `mapstructure:"auth-file" help:"file of docker or podman with the logins that the images of 'prestage' take"`
		// RegistryNetworks are what the daemon may reach for its users besides public addresses. One that lists a management network has users look
		// into it; one that leaves out the site's registry has no images.
		RegistryNetworks []string `mapstructure:"registry-networks" help:"private, loopback and link-local networks that images may come from"`
		// Drain is how long SIGTERM waits for stages. Too short and a restart of the agent fails jobs' starts.
		Drain time.Duration `mapstructure:"drain" help:"how long stages may go on after SIGTERM"`
		// Requests times the number of seeds is what a registry gets at once.
		Requests int `mapstructure:"requests" help:"requests to a registry that one stage has under way on this host"`
		// Spare saves the next job of the same user and image the time that mounting takes, and its programs that of reading. It costs two idle processes,
		// and a mount that a site's own checks may take for one that was forgotten: so it is not the default.
		Spare time.Duration `mapstructure:"spare" help:"how long a mount stays after its job for the next one of the same user and image; 0: not at all"`
		// FetchOn and ServeOthers decide how much a running job has its node for itself.
		FetchOn     bool `mapstructure:"fetch-on" help:"let stages go on while a job's tasks run on this host"`
		ServeOthers bool `mapstructure:"serve-others" help:"pass images on to hosts of other jobs while a job's tasks run on this host"`
	} `mapstructure:"agent"`
	Network struct {
		// Control is where gossip goes; few bytes, but never late. The management network is fine.
		Control string `mapstructure:"control" help:"where to gossip: an address, a network (CIDR) or an interface; default the one of the default route"`
		// Data is where images move: the fast network. Nothing falls back to another.
		Data []string `mapstructure:"data" help:"networks (CIDR) or interfaces on which images move; the first is listened on; default as control, no limit"`
		// Port is the same on all hosts, so that a host list is enough to find them.
		Port       int `mapstructure:"port" help:"port for other agents"`
		GossipPort int `mapstructure:"gossip-port" help:"port for gossip"`
	} `mapstructure:"network"`
	Cluster struct {
		// Keys is the directory that makes this host a member. Whoever has it is one.
		Keys string `mapstructure:"keys" help:"directory of this host's certificate and keys"`
		// Issuer renews certificates, which may live for days then instead of a year.
		Issuer string `mapstructure:"issuer" help:"where 'muster agent issue' runs, for new certificates; empty: somebody else sees to them"`
		// Join needs a few hosts that are always there.
		Join []string `mapstructure:"join" help:"whom to join: hosts, file:/path or dns:name"`
		// Seeds says who may reach registries. Wrong, and stages wait for hosts that cannot.
		Seeds []string `mapstructure:"seeds" help:"hosts that may reach the registries, as patterns; empty: all"`
		// Groups are the racks or leaf switches: an image enters each once. Wrong ones cost a hop or two; none, where uplinks are oversubscribed, the
		// uplinks' time for every host.
		Groups []string `mapstructure:"groups" help:"hosts that share an uplink: a host list for each group, or file:/path of a topology.conf; empty: Slurm's, where there is one"`
		// Schedulers may have any host fetch an image, so that it is there when a job begins.
		Schedulers []string `mapstructure:"schedulers" help:"hosts that tell others of jobs to come, as patterns: the scheduler's own"`
		// Hosts chooses between quick gossip and cheap gossip.
		Hosts int `mapstructure:"hosts" help:"about how many hosts the cluster has; 0: as many as join names"`
	} `mapstructure:"cluster"`
	Hooks struct {
		// Jobs is where hooks leave word of jobs for those that come after: on a tmpfs, so that a reboot forgets it.
		Jobs string `mapstructure:"jobs" help:"directory where schedulers' hooks keep what they know of this node's jobs"`
		// Deadline is how long a prolog may wait for an image. Long: a node stands idle. Short: jobs wait in their first step instead,
		// where their owners see it. It is cut below the scheduler's own timeout, which would take the node out of service.
		Deadline time.Duration `mapstructure:"deadline" help:"how long a prolog waits for an image"`
		// Patience is how long a step waits for an image that its prolog has left on its way.
		Patience time.Duration `mapstructure:"patience" help:"how long a job's step waits for its image"`
		// Retries is how often a job whose image failed for a passing reason is queued again, before it is held.
		Retries int `mapstructure:"retries" help:"how often a job is queued again before it is held"`
		// Containers must be writable by all users, and on a local file system that supports an overlay's upper layer.
		Containers string `mapstructure:"containers" help:"node-local directory for what jobs write in named containers"`
		// SlurmUser may announce jobs to their nodes, as root may.
		SlurmUser string `mapstructure:"slurm-user" help:"the account that slurmctld runs as (SlurmUser), if not root"`
		// PyxisDefaults replace the settings that a site had in enroot.conf.
		PyxisDefaults []string `mapstructure:"pyxis-defaults" help:"default options of steps that use pyxis's --container-image"`
	} `mapstructure:"hooks"`
	Entry struct {
		// Profiles are the parts of a host that jobs use: see entry.go. One that a host has not is left out.
		Profiles []string `mapstructure:"profiles" help:"parts of the host that jobs find in their images, by name: accounts, munge, nvidia, …"`
		// Binds are more of it, such as scratch file systems.
		Binds []string `mapstructure:"binds" help:"paths of the host that jobs find in their images: SRC[:DST[:ro]]; left out where there is none"`
		// Env goes over the image's own variables.
		Env []string `mapstructure:"env" help:"variables that jobs find in their images: NAME=VALUE, or a pattern of variables to pass on"`
		// CDI are devices by the specifications of their vendors.
		CDI     []string `mapstructure:"cdi" help:"devices that jobs find in their images, as CDI names them: vendor.com/class=name, or =all"`
		CDIDirs []string `mapstructure:"cdi-dirs" help:"directories of CDI specifications, the last one wins"`
	} `mapstructure:"entry"`
	Mirror struct {
		// Listen is where this host's runtimes pull through the agent. What they show for private images goes there in the clear, so it is on loopback.
		Listen string `mapstructure:"listen" help:"address on loopback where containerd, podman or docker pull through the agent; empty: none"`
		// Registry is whom docker means, which names none.
		Registry string `mapstructure:"registry" help:"registry of requests that name none"`
	} `mapstructure:"mirror"`
	Containerd struct {
		// RequireLazy makes pods fail at once, with the reason, that would otherwise wait until a whole image is there.
		RequireLazy bool `mapstructure:"require-lazy" help:"refuse containerd's pulls of images that can only be mounted once layers are fetched whole"`
		// Trees are believed: nothing in them can be checked against an image's digests.
		Trees []string `mapstructure:"trees" help:"directories where layers lie unpacked, as in /cvmfs/unpacked.cern.ch: containerd's images use them"`
	} `mapstructure:"containerd"`
	// Prestage is what a host fetches before it takes jobs.
	Prestage []string `mapstructure:"prestage" help:"images that the agent fetches when it starts"`
}

// Default is the configuration of a host without any file. Zeros leave the choice to the package that
// uses them.
func Default() Config {
	var c Config
	c.Origin.CertsDir = "/etc/containerd/certs.d"
	c.Index.Use = true
	c.Index.Trust = string(agent.TrustTwo)
	c.Agent.Socket = control.DefaultSocket
	c.Agent.Mounts = "/run/muster/mounts"
	for _, n := range origin.SiteNetworks {
		c.Agent.RegistryNetworks = append(c.Agent.RegistryNetworks, n.String())
	}
	c.Agent.Drain = 20 * time.Second
	c.Agent.Requests = 4
	c.Hooks.Jobs = "/run/muster/jobs"
	c.Hooks.Deadline = 10 * time.Second
	c.Hooks.Patience = 15 * time.Minute
	c.Hooks.Retries = 3
	c.Hooks.Containers = "/var/tmp"
	c.Hooks.SlurmUser = "slurm"
	c.Hooks.PyxisDefaults = []string{"container-writable", "container-mount-home"}
	c.Entry.Profiles = []string{"accounts", "cvmfs", "hugepages", "infiniband", "kfd", "munge", "nvidia", "pmix", "shm"}
	c.Entry.CDIDirs = []string{"/etc/cdi", "/var/run/cdi"}
	c.Network.Port = 7464
	c.Network.GossipPort = 7946
	c.Cluster.Keys = "/etc/muster/keys"
	c.Mirror.Registry = "docker.io"
	c.Log.Level = "warn"
	c.Log.Format = "auto"
	return c
}

// StoreDir is where the store is: as configured, else the place that fits who runs muster.
func (c *Config) StoreDir() (string, error) {
	if c.Store.Dir != "" {
		return filepath.Abs(c.Store.Dir)
	}
	return store.DefaultDir()
}
