package hooks

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// TestSlurmSettings: hooks find a setting that is in an included file, also behind one that they cannot read.
func TestSlurmSettings(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("SLURM_CONF", filepath.Join(dir, "slurm.conf"))
	for name, text := range map[string]string{"slurm.conf": "Include nowhere.conf\nInclude times.conf\nTmpFS=/scratch\n", "times.conf": "PrologEpilogTimeout=8\n"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	conf := (&Runner{}).slurmSettings()
	if got := slurm.Deadline(time.Minute, conf); got != 6*time.Second || slurm.Setting(conf, "TmpFS") != "/scratch" {
		t.Errorf("deadline %v of %q", got, conf)
	}
}
