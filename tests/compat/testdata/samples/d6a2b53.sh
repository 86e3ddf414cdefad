# shellcheck shell=bash
# Entries of index.location, in a directory and in a repository, and the wrapper's files in Apptainer's cache.

locations=(/srv/location "$REG/site/indexes")

# sum_in_apptainer has an ordinary user print the checksum of the data in app:2, through the wrapper.
sum_in_apptainer() {
	install -d -o 65534 -g 65534 /srv/user /srv/run/user
	setpriv --reuid=65534 --regid=65534 --clear-groups env -C /srv/user HOME=/srv/user TMPDIR=/srv/run/user PATH="$PATH:$APPTAINER_BIN" \
		MUSTER_STORE_DIR=/srv/run/user/store XDG_DATA_HOME=/srv/run/user APPTAINER_NOHTTPS=1 APPTAINER_HOME=/srv/user \
		APPTAINER_CONFIGDIR=/srv/run/user APPTAINER_CACHEDIR=/srv/user/.apptainer \
		bash -ec 'eval "$(muster activate)"; apptainer exec -B /usr "docker://$REG/app:2" sh -c "cat /data/* | sha256sum"'
}

write() {
	remember app:1 --raw
	for location in "${locations[@]}"; do
		muster --store-dir /srv/run/builder --index-location "$location" index push --to-location "$REG/app:1"
	done
	sum_in_apptainer >app:2.sum
	await compgen -G '/srv/user/.apptainer/cache/oci-tmp/*'
	sleep 3
}

open_cached() {
	unchanged ztoc table warm -- recall app:1 --raw
	sum_in_apptainer | diff app:2.sum -
}

open_others() {
	export XDG_CACHE_HOME=/dev/null # no indexes of the user's own
	if muster mount "$REG/app:1" "$M" --store-dir /srv/run/without-location --require-lazy; then false; fi
	for i in "${!locations[@]}"; do
		MUSTER_INDEX_LOCATION=${locations[i]} recall app:1 --store-dir "/srv/run/empty$i" --require-lazy
	done
}
