#!/bin/sh
# Stops the services when the package is removed (dpkg: "remove", rpm: 0), but not when it is replaced.
#
# The hooks in /usr/lib/muster are not part of the package and stay, because the scheduler's configuration may still
# name them. Without muster they let plain jobs run and fail jobs that ask for an image.
case "$1" in remove | 0) ;; *) exit 0 ;; esac
[ ! -e /etc/apparmor.d/muster ] || /usr/bin/muster --config /dev/null install apparmor --undo >/dev/null
command -v systemctl >/dev/null || exit 0
for unit in flux-watch slurm-watch agent issuer; do
    systemctl disable "muster-$unit.service"
    [ ! -d /run/systemd/system ] || systemctl stop "muster-$unit.service"
done
exit 0
