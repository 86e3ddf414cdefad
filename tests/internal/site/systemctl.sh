#!/bin/sh
# Stands in for systemctl on a lab host: runs the commands of muster's units, with an environment like systemd's.
verb=$1 unit=$2
pidfile=/run/$unit.pid log=/run/lab/$unit.log

setting() {
    cat "/usr/lib/systemd/system/$unit" "/etc/systemd/system/$unit" "/etc/systemd/system/$unit.d/"*.conf 2>/dev/null |
        sed -n "s/^$1=//p"
}
active() { [ -e "$pidfile" ] && [ -e "/proc/$(cat "$pidfile")/exe" ]; }
inactive() { ! active; }
await() {
    for _ in $(seq 1200); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.05
    done
    cat "$log" >&2
    exit 1
}
stop() {
    active && kill "$(cat "$pidfile")"
    await inactive
    rm -f "$pidfile"
}
start() {
    umask 022
    mkdir -p "/run/$(setting RuntimeDirectory)"
    run="env -i PATH=/usr/sbin:/usr/bin $(setting Environment)"
    $run sh -c "$(setting ExecStartPre)" || exit
    $run setsid sh -c "exec $(setting ExecStart)" </dev/null >>"$log" 2>&1 &
    echo $! >"$pidfile"
    [ "$(setting Type)" != notify ] || await muster status
}

case $verb in
enable) [ -n "$(setting WantedBy)" ] ;;
disable | daemon-reload) ;;
is-active) active ;;
stop) stop ;;
restart) stop && start ;;
try-restart) inactive || { stop && start; } ;;
*) echo "systemctl $*: not supported by the stand-in" >&2 && exit 1 ;;
esac
