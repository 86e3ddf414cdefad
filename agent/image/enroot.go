package image

import (
	"slices"

	"github.com/muster-hpc/muster/agent/image/internal/runtimefiles"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// EnrootFiles returns the files in which a squashfs keeps the configuration c, as after 'enroot import'.
func EnrootFiles(c origin.Config) []tree.ExtraFile {
	return slices.DeleteFunc(runtimefiles.For(c, true), func(f tree.ExtraFile) bool { return !f.Replace })
}
