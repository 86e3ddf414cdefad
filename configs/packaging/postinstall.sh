#!/bin/sh
# Runs after an installation, upgrade or downgrade. It starts nothing that was not running, and never fails the package
# transaction: whatever cannot be replaced keeps running as the previous version.
warn() { echo "muster: warning: $*" >&2; }

if ! /usr/bin/muster version --nothing; then
    warn "this version rejects /etc/muster/agent.yaml, so jobs with an image will fail: correct it and reinstall the package"
    exit 0
fi
/usr/bin/muster install refresh >/dev/null || warn "the plug-in was not rebuilt: run 'muster install refresh'"
if [ "$(cat /proc/sys/kernel/apparmor_restrict_unprivileged_userns 2>/dev/null)" = 1 ]; then
    /usr/bin/muster install apparmor >/dev/null || warn "users cannot create containers: run 'muster install apparmor'"
fi

[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
for unit in issuer agent slurm-watch flux-watch; do
    systemctl try-restart "muster-$unit.service" || warn "muster-$unit.service did not restart"
done
/usr/bin/muster upgrade-mounts || warn "some mounts keep the previous version until their jobs end"
exit 0
