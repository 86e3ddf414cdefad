# shellcheck shell=bash
# File digests, reuse plans, plain files, users' job records and SIFs.

# run_task NODE runs a task of Slurm job 7, which has two nodes and no agents.
run_task() {
	SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_STEP_NODELIST=127.0.0.1,127.0.0.2 SLURMD_NODENAME=$1 MUSTER_STORE_DIR=/srv/run/$1 \
		env -u MUSTER_NETWORK_CONTROL -u MUSTER_NETWORK_DATA muster run -b /usr "$REG/app:1" true
}

write() {
	muster --store-dir /srv/run/builder index push "$REG/app:2"
	remember app:1
	remember app:2
	remember model:1
	muster pull "$REG/app:1" app.sif
	run_task 127.0.0.2 &
	run_task 127.0.0.1
	wait $!
}

open_cached() {
	unchanged ztoc -- recall app:2
	grep reusedBytes mount.json
	unchanged plain -- recall model:1
	muster mount ./app.sif $M
	sum $M | diff app:1.sum -
	muster umount $M
	prints "$REG/app:1" muster report 7 --json
}

open_others() { :; }
