#!/bin/sh
# Stops the services when the package is removed (dpkg: "remove", rpm: 0), but not when it is replaced.
#
# The hooks in /usr/lib/muster are not part of the package and stay, because the scheduler's configuration may still
# name them. Without muster they let plain jobs run and fail jobs that ask for an image.
#
# It also names the caches that remain. With "caches", as from 'make uninstall', it does only that.
case "$1" in remove | 0 | caches) ;; *) exit 0 ;; esac
for cache in /var/lib/muster /var/tmp/muster-[0-9]* /tmp/muster-[0-9]*; do
    case "${cache#*/muster}" in -*[!0-9]*) continue ;; esac
    if [ -d "$cache/blobs" ] && [ ! -L "$cache" ]; then
        echo "muster: the cache $cache of $(stat -c %U "$cache") remains: $(timeout 10 du -shx "$cache" 2>/dev/null | cut -f1)"
    fi
done
echo "muster: users may also have ~/.cache/muster, ~/.cache/muster-indexes, ~/.local/state/muster and ~/.apptainer/cache/blob/muster"
[ "$1" != caches ] || exit 0
[ ! -e /etc/apparmor.d/muster ] || /usr/bin/muster --config /dev/null install apparmor --undo >/dev/null
command -v systemctl >/dev/null || exit 0
for unit in flux-watch slurm-watch agent issuer; do
    systemctl disable "muster-$unit.service"
    [ ! -d /run/systemd/system ] || systemctl stop "muster-$unit.service"
done
exit 0
