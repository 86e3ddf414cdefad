package doctor

import (
	"context"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/install"
)

// containerd checks a containerd that is configured to use muster.
func (d *doctor) containerd(ctx context.Context) {
	r := install.Runtime{
		File: install.ContainerdConfig, Mirror: d.Config.Mirror.Listen, Socket: d.Config.Agent.Socket, Store: d.Config.Store.Dir,
	}
	for _, f := range r.ContainerdFindings(ctx) {
		if f.Harmless {
			d.ok("containerd", "%s", strings.TrimSuffix(f.Text+"; "+f.Remedy, "; "))
		} else {
			d.add(warn, "containerd", f.Remedy, "%s", f.Text)
		}
	}
}
