# muster's configuration, as /etc/muster/agent.yaml or named with --config. Every key is also a flag
# (store.dir is --store-dir) and a variable (MUSTER_STORE_DIR). A flag wins over a variable, a
# variable over this file. An unknown key is an error. What stands here are the defaults, so an empty
# file, or none, does the same.

store:
  # Directory of what was fetched, shared by the agent and every muster of root. It must be on a disk of this
  # host, never shared by two hosts; on tmpfs it takes memory from jobs. Users have stores of their own: in
  # /etc/muster/agent.yaml neither this nor quota is meant for them.
  # Empty: /var/lib/muster for root; for others ~/.cache/muster if that is on a local disk, else
  # /var/tmp/muster-UID.
  dir: ""
  # Most bytes on disk (20GiB, 1.5TB, ...). Beyond it whole blobs that no mount uses are evicted, the
  # longest unused first. 0: half of the free space, at most 200 GB.
  quota: 0
  # NFS, Lustre, GPFS and the like are refused unless this is true.
  allow-network-fs: false

origin:
  # Connections to one registry at a time; 0 leaves it to muster.
  connections: 0
  # How long a registry that does not answer is asked again before a reader gets an error; 0s leaves
  # it to muster.
  patience: 0s
  # The same for manifests and logins, where a person waits who may have mistyped.
  resolve-patience: 0s
  # Registries (host or host:port) to ask without TLS. localhost always is.
  plain-http: []
  # containerd's directory of hosts.toml files: mirrors, CA files, client certificates.
  certs-dir: /etc/containerd/certs.d

index:
  # Inflated bytes between the restart points of indexes that muster builds, 64KiB to 64MiB; 0 leaves
  # it to muster. Small spans cost index, large ones cost inflating for each read.
  span-size: 0
  # Use an index (SOCI) that is found beside the image.
  use: true
  # An index decides what a mount shows. Whom the agent believes about one that hosts have built, so that it keeps it for later jobs: builder (the one that has
  # built it), two (hosts that have built the same), or self (every host builds its own, and uses no other).
  trust: two
  # Push the index of an image that came without, with the credentials of the job's user.
  push: false

# Cores to inflate and hash with. 0: all.
cores: 0

run:
  # What starts commands in images: runc, crun, bwrap, ch-run, apptainer or builtin. Empty: the first
  # that is installed, see 'muster run --help'.
  runtime: ""
  # Most memory for what a command writes into its image. 0: half of the memory.
  writable-size: 0

log:
  # debug, info, warn or error
  level: warn
  # text, json, or auto: text on a terminal, json elsewhere
  format: auto

# What follows is for the daemon, 'muster agent', and for the commands that ask it.
agent:
  # The scheduler's name of this node. Empty: the name in its certificate.
  name: ""
  # Where commands and mounts find the agent. Who asks, the kernel tells.
  socket: /run/muster/agent.sock
  # Directory of the mount points of staged images.
  mounts: /run/muster/mounts
  # SELinux context of the images' files. Hosts that enforce it want system_u:object_r:container_ro_file_t:s0 for containers of
  # containerd. Empty: the host's default.
  selinux-context: ""
  # Address of /metrics and /healthz, such as 127.0.0.1:9464. Empty: none.
  metrics: ""
  # Loopback address for Go profiles under /debug/pprof/, such as 127.0.0.1:6060. Empty: disabled.
  pprof: ""
  # User ids that may stage for other users, besides root.
  admins: []
  # Registries that images may come from, as patterns (ghcr.io, *.example.org); "file" allows image files. Empty: all.
  registries: []
  # File that 'docker login' or 'podman login --authfile' has written, with the logins that private images of 'prestage' take. Helpers that it names are not
  # run. Empty: none.
  auth-file: ""
  # Networks and addresses that are not public (private, loopback, link-local) and that images may come from all the same: the daemon reaches what its
  # users do not. Redirects count too. What certs-dir names is reached in any case; a cloud's metadata service only when its address itself is listed.
  registry-networks: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]
  # How long stages under way may go on after SIGTERM.
  drain: 20s
  # Requests to a registry that one stage has under way on this host.
  requests: 4
  # How long an image stays mounted after a job for the next one of the same user, which then starts sooner. It goes before when memory gets short. 0: not at all.
  spare: 0s
  # From a job's first task on a host does demand reads only, and passes nothing on to other jobs' hosts. These two let it.
  fetch-on: false
  serve-others: false

network:
  # Where this host gossips: an address, a network (10.1.0.0/16) or an interface. Empty: the address that leads to the default route, or the only one.
  control: ""
  # Networks or interfaces on which pieces of images move, the first one is listened on. Nothing ever moves on others. Empty: as
  # control, and no limit.
  data: []
  # Port for other agents; the same on all hosts, so that a host list is enough to find them.
  port: 7464
  gossip-port: 7946

cluster:
  # Directory with ca.pem, host.pem, host.key and gossip.keys, as 'muster agent init' makes them.
  keys: /etc/muster/keys
  # Host, or host:port, where 'muster agent issue' runs: the agent gets its next certificate there. Empty: somebody puts it into keys.
  issuer: ""
  # Whom to join: hosts (node1, 10.1.0.1:7946), file:/path with a host a line, dns:name. Empty: nobody; stages work from
  # their host lists all the same.
  join: []
  # Hosts that may reach the registries, as patterns (login*, node00[1-4]). The same on all hosts. Empty: all.
  seeds: []
  # Hosts that share an uplink, such as a rack's: a host list for each group (node[001-032]), or file:/path of a topology.conf of
  # Slurm. An image enters each group once. Empty: /etc/slurm/topology.conf, where there is one.
  groups: []
  # Hosts that may tell others of jobs to come, as patterns: those of the scheduler. Empty: nobody, and hosts begin with their prologs.
  schedulers: []
  # How many hosts the cluster has, about. 0: as many as join names.
  hosts: 0

# What schedulers' hooks do: 'muster hook slurm …'.
hooks:
  # Where they leave word of this node's jobs; on a tmpfs.
  jobs: /run/muster/jobs
  # How long a prolog waits for an image to be mounted. It is cut to three quarters of Slurm's PrologEpilogTimeout. An image that
  # needs longer goes on coming: the job's first step waits.
  deadline: 10s
  # How long a step waits for its image then.
  patience: 15m0s
  # How often a job is queued again when its image failed for a passing reason, before it is held.
  retries: 3
  # Where named containers (--image-name) keep their writes until the job ends: local, and writable by all users.
  containers: /var/tmp
  # Slurm's SlurmUser. On the controller, this account may announce jobs to their nodes.
  slurm-user: slurm
  # Default options of steps that use --container-image, in place of enroot.conf. See docs/pyxis.md.
  pyxis-defaults: [container-writable, container-mount-home]

# What a job's tasks find of the host in their image, besides /dev, /proc, /sys, /tmp, /var/tmp, home and working directory; and commands of
# 'muster run --entry'. What a host has not is left out, so one file serves all hosts.
entry:
  # Named sets of host files (docs/gpus-mpi.md). All but slurm are enabled by default.
  profiles: [accounts, cvmfs, hugepages, infiniband, kfd, munge, nvidia, pmix, shm]
  # Additional bind mounts: SRC[:DST[:ro]], such as /scratch.
  binds: []
  # Variables over the image's own: NAME=VALUE, or NAME or a pattern to pass on those of the hook.
  env: []
  # CDI devices: vendor.com/class=name, or =all. Their hooks run as the user.
  cdi: []
  # Directories of CDI specifications. A device in a later directory wins.
  cdi-dirs: [/etc/cdi, /var/run/cdi]

# For containerd, CRI-O, podman and docker, which pull through the agent then: docs/runtimes.md.
mirror:
  # An address of loopback, such as 127.0.0.1:746. Empty: none. A port from 1024 on can be taken by any user while the agent is down, and runtimes believe
  # who answers there.
  listen: ""
  # Whom docker means, which names no registry when it asks a mirror.
  registry: docker.io

# What containerd pulls through this agent; see docs/containerd.md.
containerd:
  # Refuse images that can only be mounted once layers are fetched whole, for want of an index ('muster index push' makes one).
  require-lazy: false
  # Directories where layers lie unpacked, such as /cvmfs/unpacked.cern.ch. What is there is not fetched, and believed as it is.
  trees: []

# Images that this host fetches, from its peers first, when the agent starts.
prestage: []
