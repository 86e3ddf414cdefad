# shellcheck shell=bash
# Indexes with the digests of segments, and a user's own directory of indexes.

write() {
	remember app:1 --raw
	test -n "$(ls .cache/muster-indexes)"
}

open_cached() {
	export XDG_CACHE_HOME=/dev/null # leaves the user's indexes as they are
	unchanged ztoc table warm -- recall app:1 --raw
}

open_others() {
	recall app:1 --store-dir /srv/run/empty --require-lazy
}
