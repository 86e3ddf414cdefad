package slurm_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// eachSlurm runs test, which passes its argument on as Options.Slurm, in a subtest for each Slurm: "debian12",
// "debian13", and one named after the prefix of any other on PATH.
func eachSlurm(t *testing.T, test func(*testing.T, slurm.Installation)) {
	run := func(t *testing.T, in slurm.Installation) {
		if _, err := os.Stat(filepath.Join(plugin, in.Name)); err != nil {
			if err := in.BuildPlugin("../../..", plugin); err != nil {
				t.Fatal(err)
			}
		}
		test(t, in)
	}
	t.Run("debian12", func(t *testing.T) { run(t, slurm.Installation{}) })
	t.Run("debian13", func(t *testing.T) { run(t, slurm.Installation{Name: "debian13", Root: tools.Dir(t, "trixie")}) })
	for _, in := range slurm.OnPath() {
		t.Run(in.Name, func(t *testing.T) { run(t, in) })
	}
}
