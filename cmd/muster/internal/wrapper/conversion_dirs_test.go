package wrapper

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
)

func TestKilledConversionIsFound(t *testing.T) {
	parent := t.TempDir()
	t.Setenv("APPTAINER_TMPDIR", parent)
	t.Setenv("SINGULARITY_TMPDIR", parent)
	s, err := scratch.New(parent, conversionPrefix)
	if err != nil {
		t.Fatal(err)
	}
	s.Close()
	if dirs := ConversionDirs(); strings.Count(strings.Join(dirs, " "), s.Name()) != 1 {
		t.Errorf("got %q, want %s once", dirs, s.Name())
	}
}
