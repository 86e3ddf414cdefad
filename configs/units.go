package configs

import "embed"

// Units holds the systemd units, in the directory "systemd". They name /usr/bin/muster.
//
//go:embed systemd
var Units embed.FS
