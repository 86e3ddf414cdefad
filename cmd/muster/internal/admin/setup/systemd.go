package setup

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/configs"
)

const (
	localUnits = "/etc/systemd/system/"
	writtenBy  = "# Written by 'muster setup'.\n"

	enrollDropIn = writtenBy + `[Unit]
After=munge.service muster-issuer.service

[Service]
ExecStartPre=%s agent join --munge --if-needed
# Spares the issuer while it refuses enrollment.
RestartSec=3
`
)

// writeUnits writes the agent's drop-in, and the units that neither a package nor the site provides.
func writeUnits(c *install.Change, muster string) error {
	units, err := configs.Units.ReadDir("systemd")
	if err != nil {
		return err
	}
	for _, unit := range units {
		dirs := []string{localUnits, "/usr/local/lib/systemd/system/", "/usr/lib/systemd/system/", "/lib/systemd/system/"}
		if slices.ContainsFunc(dirs, func(dir string) bool {
			text, err := os.ReadFile(dir + unit.Name())
			return err == nil && !strings.HasPrefix(string(text), writtenBy)
		}) {
			continue
		}
		text, err := configs.Units.ReadFile("systemd/" + unit.Name())
		if err == nil {
			err = c.Write(localUnits+unit.Name(), writtenBy+strings.ReplaceAll(string(text), "/usr/bin/muster", muster), 0o644)
		}
		if err != nil {
			return err
		}
	}
	return c.Write(localUnits+"muster-agent.service.d/enroll.conf", fmt.Sprintf(enrollDropIn, muster), 0o644)
}

// enable has a unit start at boot, and if now is set, restarts it. systemctl enable also reloads the units.
func enable(ctx context.Context, unit string, now bool) error {
	if err := systemctl(ctx, "enable", unit); err != nil || !now {
		return err
	}
	return systemctl(ctx, "restart", unit)
}

func systemctl(ctx context.Context, args ...string) error {
	_, err := install.Run(ctx, nil, "systemctl", args...)
	return err
}
