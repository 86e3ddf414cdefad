package procuse

import (
	"os"
	"testing"
	"testing/fstest"
)

func TestJobWithoutStepsHasEnded(t *testing.T) {
	for _, daemon := range []string{"slurmd", "sshd"} {
		proc := t.TempDir()
		err := os.CopyFS(proc, fstest.MapFS{
			"1/comm": {Data: []byte(daemon + "\n")},
			"2/comm": {Data: []byte("slurmstepd\n")}, "2/cmdline": {Data: []byte("slurmstepd: [4711.batch]\x00")},
		})
		if err != nil {
			t.Fatal(err)
		}
		for id, want := range map[string]bool{"4711": false, "471": daemon == "slurmd"} {
			if ended, err := lacksSteps(proc, id); ended != want || err != nil {
				t.Errorf("job %s beside %s: %v, %v", id, daemon, ended, err)
			}
		}
	}
}
