# shellcheck shell=bash
# Warm files of version 2, and the records of Slurm's hooks and of their installation.

# use_installation shows the sample's directory "installed" as /usr/lib/muster.
use_installation() {
	mkdir -p /srv/installed /srv/run/lib/muster
	mount -t overlay -o lowerdir=/srv/run/lib:/usr/lib none /usr/lib
	mount --bind /srv/installed /usr/lib/muster
}

write() {
	remember app:1 --raw
	muster agent init /srv/keys --hosts node1 --life 876000h
	start_agent
	slurm_hook prolog
	stop_agent

	use_installation
	mkdir /srv/slurm
	printf 'ClusterName=sample\nSlurmctldHost=node1\nNodeName=node1\n' >/srv/slurm/slurm.conf
	muster install slurm --conf /srv/slurm --enroot /srv/run/none/mounts --nodes-ready
	find /srv/installed /srv/slurm/muster ! -type d ! -name install.json -delete # the programs are large
}

open_cached() {
	unchanged ztoc table warm -- recall app:1 --raw
}

open_others() {
	# The epilog keeps a record that it cannot read.
	test -s /srv/hook-jobs/slurm-3
	slurm_hook epilog
	test -z "$(ls /srv/hook-jobs)"

	use_installation
	MUSTER_HOOKS_JOBS=/srv/run/other muster install refresh
	grep /srv/hook-jobs /srv/installed/slurm/epilog
}
