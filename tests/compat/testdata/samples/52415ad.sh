# shellcheck shell=bash
# The cache's inventory, revocations and a scheduler node's copies of the history.

export MUSTER_CLUSTER_SCHEDULERS=node1 MUSTER_CLUSTER_JOIN=127.0.0.1:7946

# as_node NAME COMMAND... runs a command with the settings of a second node, whose cache is not part of the sample.
as_node() {
	MUSTER_AGENT_NAME=$1 MUSTER_CLUSTER_KEYS=/srv/keys/hosts/$1 MUSTER_STORE_DIR=/srv/run/$1/store MUSTER_AGENT_SOCKET=/srv/run/$1.sock \
		MUSTER_AGENT_MOUNTS=/srv/run/$1/mounts MUSTER_NETWORK_PORT=7474 MUSTER_NETWORK_GOSSIP_PORT=7956 "${@:2}"
}

has_history_copy() { test -n "$(ls /srv/store/state/history-copies)"; }

stage_and_leave() (
	start_agent
	muster stage "$REG/app:1" --job elsewhere --ready complete
	muster unstage elsewhere
	await has_history_copy
	stop_agent
)

write() {
	remember app:1 --raw
	muster agent init /srv/keys --hosts 'node[1-3]' --life 876000h
	muster agent revoke /srv/keys --hosts node3
	cp /srv/keys/ca/revoked.json /srv/keys/hosts/node1
	start_agent
	as_node node2 stage_and_leave
	stop_agent
}

open_cached() {
	test -s /srv/store/files/inventory
	prints "$REG/app:1" muster cache ls
	unchanged ztoc table warm -- recall app:1 --raw

	start_agent
	prints '"node2"' muster report elsewhere --json
	stop_agent
}

open_others() {
	if muster agent revoke /srv/keys --hosts node2 --undo; then false; fi
	muster agent revoke /srv/keys --hosts node3 --undo
}
