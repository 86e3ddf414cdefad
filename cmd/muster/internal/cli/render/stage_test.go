package render

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

func TestStageIsCalledMountedOnlyWithAMount(t *testing.T) {
	for mount, want := range map[string]string{"/m": "app is mounted on 1 of 1", "": "app is ready to be mounted on 1 of 1"} {
		var out strings.Builder
		StageReport(&out, &control.Report{Image: "app", Ready: control.Mounted, Hosts: []control.HostState{{Mount: mount}}}, true)
		if !strings.HasPrefix(out.String(), want) {
			t.Errorf("got %q, want %q", out.String(), want)
		}
	}
}
