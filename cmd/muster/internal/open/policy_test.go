package open

import (
	"context"
	"testing"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// A node that starts from its cache joins the others in the background, and may resolve the image for them after its own start.
func TestMemberAppliesThePolicyAfterTheStart(t *testing.T) {
	for command, isRefused := range map[string]bool{"/bin/true": false, "/bin/false": true} {
		t.Setenv("XDG_STATE_HOME", t.TempDir())
		p, l := Opener{Config: new(config.Config)}, &launch.Launch{Job: "slurm-7"}
		p.Config.Policy.Command = command
		start, finishStart := context.WithCancel(t.Context())
		o, err := p.WithSettings(image.Options{OnResolved: p.approver(start, l)})
		if err != nil {
			t.Fatal(err)
		}
		member, err := p.memberOptions(l, o)
		if err != nil {
			t.Fatal(err)
		}
		finishStart()
		err = member.Approve(t.Context(), origin.Image{Ref: origin.Reference{File: "/images/app.sif"}}, 0)
		if (err != nil) != isRefused || sitepolicy.IsRefusal(err) != isRefused {
			t.Errorf("%s: %v", command, err)
		}
	}
}
