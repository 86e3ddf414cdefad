package flux

import (
	"testing"

	"github.com/muster-hpc/muster/tests/internal/site"
)

// TestFluxSite is about a site's shared file systems, and what its users see on a login node.
func TestFluxSite(t *testing.T) {
	in := newInstance(t)
	controller, node, _ := site.QuickStart(t, "flux.md", in.image)
	in.root(controller, in.Hosts[0])
	in.root(site.DeadFileSystem("early")+node+"; grep -q /srv/early /etc/muster/agent.yaml\n"+site.DeadFileSystem("late"), in.Hosts[1:]...)

	in.part("discarded results", func(in *instance) {
		in.lines(`flux run -N2 -n4 -o muster.image=$I sh -c 'mkdir -p /srv/late; echo x >/srv/late/out' 2>warnings
			grep -o 'is discarded with the container on node h.' warnings`,
			"is discarded with the container on node h1", "is discarded with the container on node h2")
	})
}
