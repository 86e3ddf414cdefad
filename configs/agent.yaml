# muster's configuration: /etc/muster/agent.yaml, or the file given with --config. The values shown are the defaults.
# Each key is also a flag (store.dir is --store-dir) and an environment variable (MUSTER_STORE_DIR). Flags override the
# environment, which overrides this file. Unknown keys are errors. Write paths without ~ or $VAR. Durations look like 90s,
# 15m or 30d; a bare number is seconds. Edits take effect on a reload or a restart: 'muster help agent' says which.

store:
  # Cache directory, shared by the agent and root's commands. Use a local disk and never share it between nodes; on
  # tmpfs it takes memory from jobs. Other users have their own caches, which ignore dir and quota in
  # /etc/muster/agent.yaml. Empty: /var/lib/muster for root; for others ~/.cache/muster if that is local, otherwise
  # /var/tmp/muster-UID.
  dir: ""
  # Cache size limit, such as 20GiB or 1.5TB. Unused blobs are evicted first, least recently used first. 0: half of the
  # free space; finished jobs then also leave a quarter of a shared disk free.
  quota: 0
  # Allow the cache on NFS, Lustre, GPFS and the like. This is slow, and safe only if one node uses the directory.
  allow-network-fs: false

origin:
  # Concurrent requests per registry host, for all jobs together. A quarter is reserved for cache misses.
  # 0: agent.requests in the agent, up to 32 in other commands. Too many can trigger rate limits.
  connections: 0
  # How long to retry an unresponsive registry. 0: 5m, or 1m in the agent. If it is too short, a registry restart causes
  # read errors in jobs.
  patience: 0s
  # How long to retry manifest and token requests. The last attempt may add 10s. 0: 20s.
  resolve-patience: 0s
  # Registries (host or host:port) to contact without TLS, in addition to localhost.
  plain-http: []
  # Directory of containerd's hosts.toml files: mirrors, CAs and client certificates. Like config_path, it can be a
  # list separated by colons.
  certs-dir: /etc/containerd/certs.d
  # Proxy for registries, such as http://squid:3128; empty: HTTPS_PROXY and HTTP_PROXY. All users can read this file, so
  # put a proxy with a password into the agent's environment instead.
  proxy: ""
  # Hosts, domains and networks to contact without the proxy, in addition to NO_PROXY. A network matches only registries
  # that are named by address. Example: [registry.local, .example.org, 10.0.0.0/8].
  no-proxy: []

# When a start asks the registry what a tag means. always: every time, so a tag does not start while its registry is down.
# missing: only if the node has cached no version of the tag. never: an uncached image fails. Jobs and commands can override it.
pull: always

index:
  # Uncompressed bytes between seek points in new layer indexes. 0: 512KiB. The range is 64KiB to 64MiB. Smaller spans
  # make the index larger and random reads cheaper.
  span-size: 0
  # Use a SOCI index that is attached to the image.
  use: true
  # Which layer indexes are cached for later jobs: builder (any peer's), two (confirmed by a second node) or self (each
  # node builds its own). See docs/admin/security.md.
  trust: two
  # Use an attached index also for an image that is named by its digest or approved by policy.command. Whoever can push to
  # its repository then decides what the image shows.
  trust-attached: false
  # A directory on a shared file system, or REGISTRY/REPOSITORY, that keeps the indexes and startup profiles of any
  # image, so that a cluster with empty caches starts lazily. Commands write to it, and so do agents, with the
  # credentials of agent.auth-file or of kubelet's providers. Whoever can write there decides what the images show.
  location: ""
  # Attach new indexes to the image in its registry, with the job user's credentials.
  push: false

# CPU cores for commands that open an image themselves (run, mount). 0: automatic. The agent and staged mounts ignore
# this setting.
cores: 0

run:
  # Has no effect: muster starts the command itself. Accepts runc, crun, bwrap, ch-run, apptainer and builtin.
  runtime: ""
  # Memory limit of the container's writable layer. 0: half of the memory; before Linux 6.6, a local disk in its place.
  writable-size: 0
  # The tasks of a job share one pull of an image, for 'muster run' and 'muster activate'. Each node listens on a TCP
  # port between 20000 and 31999 while they run.
  share: true
  # Commands on a single node also get a SIF or squashfs on a shared file system from the node's agent, so that the
  # tasks of an array read it once between them. Leave it off if the file system is fast.
  share-files: false

apptainer:
  # Behind 'muster activate', convert a mounted image to a SIF in the background. With false, Apptainer's cache holds only
  # the layers, which is about half, and every start mounts them.
  convert: true

policy:
  # Absolute path of a program that decides whether an image may run (docs/admin/security.md). Empty: all may.
  command: ""
  # Users may run 'muster stage' for other nodes only if they have a running Slurm or Flux job there. This does not
  # limit root, agent.admins or a job's own tasks.
  job-nodes-only: true

log:
  # debug, info, warn or error
  level: warn
  # text, json or auto (sentences from a user's commands; from services and at level debug, text on a terminal and otherwise json)
  format: auto

# The node daemon, 'muster agent'. See docs/admin/agent.md.
agent:
  # This node's name in the scheduler. Default: the name in its certificate.
  name: ""
  # Socket on which commands, hooks and mounts reach the agent.
  socket: /run/muster/agent.sock
  # Directory for the mount points of staged images.
  mounts: /run/muster/mounts
  # SELinux context of files in mounted images. Empty: the system default. With containerd in enforcing mode, use
  # system_u:object_r:container_ro_file_t:s0.
  selinux-context: ""
  # Listen address for /metrics and /healthz, such as :9464. Empty: disabled.
  metrics: ""
  # Loopback address for Go profiles under /debug/pprof/, such as 127.0.0.1:6060. Empty: disabled.
  pprof: ""
  # User IDs, besides root, that may stage for others and see all jobs and nodes.
  admins: []
  # Registries that the agent may use, as glob patterns. Empty: all. Examples: ghcr.io, *.example.org, and "file" for image files.
  # Prestaging is exempt, and 'muster run' and the wrapper pull from others by themselves.
  # policy.command refuses an image on every route.
  registries: []
  # Docker or Podman credentials file for the images in 'prestage' and for index.location. Only root should be able to
  # read it. Credential helpers are not run.
  auth-file: ""
  # Private, loopback and link-local networks that the agent may pull from. Users can make the agent send requests
  # there, so leave out management networks. This also applies to redirects. Hosts in certs-dir are always allowed, and
  # a cloud metadata service only if its exact address is listed.
  registry-networks: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]
  # How long to wait for staging in progress after SIGTERM.
  drain: 20s
  # Concurrent registry requests per staging operation on this node, within origin.connections.
  # Fewer are used if they fill the link.
  requests: 32
  # How long to keep an idle mount for the same user's next job. 0: disabled. It is unmounted earlier if memory runs
  # low.
  spare: 0s
  # While a job's tasks run on this node: continue background fetching, and serve the nodes of other jobs.
  fetch-on: true
  serve-others: true
  # The budget for that work: percent of all cores, besides idle time, and bytes per second of disk and network traffic.
  busy-cpu: 1
  busy-bandwidth: 1GB

network:
  # Address, network (CIDR) or interface for gossip; default: the one that leads to cluster.join. See docs/admin/agent.md.
  control: ""
  # Networks (CIDR) or interfaces for image data. Empty: unrestricted. A node advertises its address on the first that
  # it has. Image data never falls back to another network. A node without any, such as the controller, still makes RPCs.
  data: []
  # TCP port for peers; must be the same on all nodes.
  port: 7464
  # TCP and UDP port for gossip, and the default port in cluster.join.
  gossip-port: 7946

cluster:
  # Directory with this node's ca.pem, host.pem, host.key and gossip.keys.
  keys: /etc/muster/keys
  # Host[:port] of 'muster agent issue', for certificate renewal. Empty: renew manually.
  issuer: ""
  # Gossip members to contact at startup: host lists, host:port, file:/path or dns:name. List a few nodes that are
  # always up. Without any, staging works, but finds no cached copies outside the job's nodes.
  join: []
  # Nodes that can reach registries, as host lists or glob patterns. Empty: all. It must be the same on all nodes.
  # These are not gossip seeds, which are in join.
  seeds: []
  # Nodes that share an uplink: a host list per group, or file:/path. Empty: Slurm's topology. The file is a
  # topology.conf or topology.yaml. An image crosses each uplink once.
  groups: []
  # Scheduler nodes that may announce jobs, as host lists or glob patterns. Without any, fetching begins in the prolog.
  schedulers: []
  # Approximate cluster size, for tuning gossip. 0: the number of nodes in slurm.conf. Cloud and future nodes do not
  # count. Set it in a cluster of more than 500 nodes that has no slurm.conf when the agents start.
  hosts: 0

# Scheduler prologs, epilogs and job steps.
hooks:
  # Directory for the hooks' job state. Use a tmpfs, so that a reboot clears it.
  jobs: /run/muster/jobs
  # How long a prolog waits for an image. After that, staging continues and the job's first step waits. Under Slurm, it
  # waits up to a minute for the registry's first answer, but never beyond three quarters of Slurm's prolog timeout.
  deadline: 10s
  # How long a job step waits for its image, also through a registry outage. Under Slurm it is capped at 9 minutes,
  # after which the step fails.
  patience: 15m0s
  # How often in a row a job is requeued after a transient failure before it is held. It waits 2, 8, 32, then 60 minutes.
  retries: 3
  # Where named containers (--image-name) keep their writes until the job ends: local, and writable by all users.
  # Before Linux 6.6, other job steps keep theirs here too.
  containers: /var/tmp
  # Slurm's SlurmUser. On the controller, this account may announce jobs to their nodes.
  slurm-user: slurm
  # Default options of steps that use --container-image, in place of enroot.conf. See docs/reference/pyxis.md.
  pyxis-defaults: [container-writable, container-mount-home]

# Host mounts and devices for job steps, 'muster exec', 'run --entry' and SIFs. These also get the host's /dev, /proc, /sys,
# /tmp, /var/tmp, and the home and working directories. Whatever a node lacks
# is skipped, so one file suits all nodes.
entry:
  # Named sets of host files (docs/reference/gpus-mpi.md). All but slurm are enabled by default.
  profiles: [accounts, cvmfs, hugepages, infiniband, kfd, munge, nvidia, pmix, shm]
  # Additional bind mounts: SRC[:DST[:ro]], such as /scratch. 'muster setup' adds the node's shared file systems.
  binds: []
  # Host libraries that containers load, such as NCCL and libfabric plug-ins: directories, files or glob patterns.
  libraries: []
  # Environment variables that override the image's: NAME=VALUE, or a name or pattern to pass through.
  env: []
  # CDI devices: vendor.com/class=name, or =all. Their hooks run as the user.
  cdi: []
  # Directories of CDI specifications. A device in a later directory wins.
  cdi-dirs: [/etc/cdi, /var/run/cdi]

# A pull-through registry mirror for containerd, CRI-O, Podman and Docker. See docs/admin/containerd.md.
mirror:
  # Loopback address of the registry mirror, such as 127.0.0.1:746. Empty: disabled. Use a port below 1024: while the
  # agent is down, any user could bind a higher one and serve a different image for a tag.
  listen: ""
  # Registry for mirror requests that name none, such as Docker's.
  registry: docker.io

# The containerd snapshotter. See docs/admin/containerd.md.
containerd:
  # Refuse images that need whole layers downloaded before mounting. 'muster index push' creates the index that avoids
  # this.
  require-lazy: false
  # Directories of unpacked layers, such as /cvmfs/unpacked.cern.ch. Their contents are used instead of fetching, and
  # are not verified.
  trees: []
  # Repositories whose images are never mounted lazily, even with require-lazy. containerd unpacks them.
  unpack: []
  # Disk usage, in percent, above which unused images are deleted from the cache, so that kubelet need not evict pods.
  # Prestaging stays below it. 0: only store.quota applies.
  disk-limit: 0
  # kubelet's --image-credential-provider-config and --image-credential-provider-bin-dir. The agent runs these plug-ins
  # to prestage images, and to renew the credentials of an incomplete one. Empty: none.
  credential-provider-config: ""
  credential-provider-bin-dir: ""

# Images that the agent fetches at startup, preferring peers.
prestage: []
