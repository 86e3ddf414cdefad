package install

import (
	"os"
	"path/filepath"
	"testing"
)

func TestJobMayRunUnlessSlurmDeniesIt(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(dir+"/bin", 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+"/bin:"+os.Getenv("PATH"))
	t.Setenv("SLURM_CONF", filepath.Join(dir, "slurm.conf"))
	for script, want := range map[string]bool{
		"echo 7 1000": true, "echo 7 1001; echo 8 1000": false, "sleep 2.5": false,
		"echo 'squeue: error: Invalid node name login1' >&2; exit 1":                   false,
		"echo 'slurm_load_jobs error: Unable to contact slurm controller' >&2; exit 1": true,
		"echo 'squeue: fatal: Unable to process configuration file' >&2; exit 1":       true,
	} {
		for name, text := range map[string]string{"slurm.conf": "", "bin/scontrol": "", "bin/squeue": "#!/bin/sh\n" + script} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o755); err != nil {
				t.Fatal(err)
			}
		}
		if got := new(Queue).JobRuns(t.Context(), "node1", 1000, []string{"slurm-7"}); got != want {
			t.Errorf("%s: %v", script, got)
		}
	}
}
