# shellcheck shell=bash
# Format version 1: the cache, indexes, metadata files, profiles, keys, job state, history, snapshots and cost models.

write() {
	remember app:1
	grep -E "^run_id,|gke-ar-ssd" /srv/run/pull_events.csv >/srv/run/events.csv
	muster estimate fit -o model.json /srv/run/events.csv
	muster agent init /srv/keys --hosts node1 --life 876000h
	start_agent
	muster stage "$REG/app:1" --job finished --ready complete
	muster unstage finished
	snapshots create "$REG/app:1" $M
	echo written >$M/result
	umount $M
	muster stage "$REG/app:1" --job running --ready complete
	stop_agent
}

open_cached() {
	prints "$REG/app:1" muster cache ls
	unchanged ztoc table -- recall app:1 --raw
	prints '"seconds' muster estimate 2GB --hosts 64 --price 3 --model model.json --json

	start_agent
	grep "a job's mount is gone.*running" /srv/run/agent.log
	prints "$REG/app:1" muster report finished --json
	snapshots mount $M
	sum $M | diff app:1.sum -
	prints written cat $M/result
	umount $M
	stop_agent
}

open_others() { :; }
