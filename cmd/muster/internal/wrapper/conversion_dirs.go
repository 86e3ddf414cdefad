package wrapper

import (
	"os"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
)

const conversionPrefix = "muster-convert"

// ConversionDirs returns the temporary directories of the user's running and killed conversions on this node, in the usual places.
func ConversionDirs() (dirs []string) {
	for _, parent := range []string{"/tmp", "/var/tmp", os.TempDir(), os.Getenv("APPTAINER_TMPDIR"), os.Getenv("SINGULARITY_TMPDIR")} {
		dirs = append(dirs, scratch.List(parent, conversionPrefix)...)
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}
