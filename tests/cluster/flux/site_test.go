package flux

import (
	"testing"

	"github.com/muster-hpc/muster/tests/internal/site"
)

// TestFluxSite is about a site's shared file systems, and what its users see on a login node.
func TestFluxSite(t *testing.T) {
	in := newInstance(t)
	controller, node, _ := site.QuickStart(t, "admin/flux.md", in.image)
	in.root(controller, in.Hosts[0])
	in.root(site.DeadFileSystem("early")+node+"; grep -q /srv/early /etc/muster/agent.yaml\n"+site.DeadFileSystem("late"), in.Hosts[1:]...)

	in.part("results outside the binds", func(in *instance) {
		in.lines(`flux run -N2 -o muster.image=$I sh -c 'mkdir -p /srv/late/out 2>&1 | grep -o Read-only'`, "Read-only", "Read-only")
	})
	in.part("report by the printed ID", func(in *instance) {
		in.lines(`id=$(flux submit -N2 -o muster.image=$I true); flux job status $id
			for id in $id $(flux job id --to=dec $id) $(FLUX_F58_FORCE_ASCII=1 flux job id --to=f58 $id); do
				muster report -q $id | grep -o 'on 2 of 2'
			done`, "on 2 of 2", "on 2 of 2", "on 2 of 2")
	})
}
