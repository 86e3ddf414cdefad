# shellcheck shell=bash
# Sets up the node on which a sample's script runs, in new namespaces. Arguments: the sample's directory, and muster.
set -euo pipefail

mount --bind "$1" /srv
hostname node1
mkdir -p /srv/bin /srv/home /srv/run/m
touch /srv/bin/muster
mount --bind "$2" /srv/bin/muster
ln -sf "$TEST_PROGRAM" /srv/bin/snapshots
echo 00000000000000000000000000000001 >/srv/run/machine-id
if [ -e /etc/machine-id ]; then mount --bind /srv/run/machine-id /etc/machine-id; fi
mount -t tmpfs none /dev/shm
mknod -m 666 /dev/shm/fuse c 10 229 # for ordinary users
mount --bind /dev/shm/fuse /dev/fuse

M=/srv/run/m
export PATH=/srv/bin:$PATH HOME=/srv/home TMPDIR=/srv/run
export MUSTER_STORE_DIR=/srv/store MUSTER_STORE_QUOTA=1GiB MUSTER_ORIGIN_PLAIN_HTTP=$REG
export MUSTER_AGENT_SOCKET=/srv/run/agent.sock MUSTER_AGENT_MOUNTS=/srv/run/mounts MUSTER_HOOKS_JOBS=/srv/hook-jobs
export MUSTER_AGENT_REGISTRY_NETWORKS=127.0.0.0/8
export MUSTER_CLUSTER_KEYS=/srv/keys/hosts/node1 MUSTER_NETWORK_CONTROL=127.0.0.1 MUSTER_NETWORK_DATA=127.0.0.0/8

# await COMMAND... repeats a command until it succeeds. The test bounds the wait.
await() { until "$@" >/dev/null 2>&1; do sleep 0.2; done; }

start_agent() {
	muster agent --log-level info >>/srv/run/agent.log 2>&1 &
	agent=$!
	until muster status >/dev/null 2>&1; do
		kill -0 "$agent"
		sleep 0.2
	done
}

stop_agent() {
	kill "$agent"
	wait "$agent"
}

# sum DIR prints the checksum of an image's data.
sum() { cat "$1"/data/* | sha256sum; }

# remember NAME [OPTION...] mounts an image of the registry, reads all of it and saves its checksum.
remember() {
	muster mount "$REG/$1" $M "${@:2}"
	sum $M >"$1.sum"
	sleep 3 # the pause after which a mount keeps its profile and its warm file
	muster umount $M
}

# recall NAME [OPTION...] mounts an image again and compares its checksum. The mount's JSON is left in mount.json.
recall() {
	muster mount "$REG/$1" $M --json "${@:2}" >mount.json
	sum $M | diff "$1.sum" -
	muster umount $M
}

# unchanged KIND... -- COMMAND... fails unless the cache has files of each kind, and the command neither replaces them nor adds any.
unchanged() {
	local - dirs=() before
	set +x
	while [ "$1" != -- ]; do
		dirs+=("$MUSTER_STORE_DIR/files/$1")
		test -n "$(ls "${dirs[-1]}")"
		shift
	done
	before=$(find "${dirs[@]}" -type f -exec stat -c '%n %i %w %s' {} + | sort)
	(set -x; "${@:2}")
	find "${dirs[@]}" -type f -exec stat -c '%n %i %w %s' {} + | sort | diff <(echo "$before") -
}

# prints PATTERN COMMAND... fails unless the command succeeds, and its output matches.
prints() {
	local out
	out=$("${@:2}" 2>&1) || { echo "$out"; return 1; }
	grep -E -- "$1" <<<"$out"
}

# slurm_hook NAME runs a hook of Slurm job 3, which has the image app:1.
slurm_hook() {
	SLURM_JOB_ID=3 SLURM_JOB_UID=0 SLURM_JOB_GID=0 SLURM_JOB_USER=root SLURM_NODELIST=node1 SLURMD_NODENAME=node1 SLURM_CONF=/dev/null \
		SPANK_MUSTER_IMAGE=$REG/app:1 muster hook slurm "$1"
}
