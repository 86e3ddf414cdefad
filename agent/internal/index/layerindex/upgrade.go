package layerindex

import (
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
)

const (
	// derivedMark ends the Tool of a derived blob's index. Releases up to 0.3.0 did not write it.
	derivedMark = " (no seek points)"
	// minMisjudged is the size of the smallest layer whose seek points those releases could miss.
	minMisjudged = 64 << 20
)

// MayHaveSeekPoints reports whether ix belongs to a blob that was perhaps derived from l without need. On nodes with many cores,
// releases up to 0.3.0 mistook their own read-ahead in a gzip layer for a stretch without seek points.
func (ix Index) MayHaveSeekPoints(l origin.Descriptor) bool {
	derivedByOldRelease := ix.Blob != l.Digest && !strings.HasSuffix(ix.Tool, derivedMark)
	return derivedByOldRelease && l.Size > minMisjudged && !strings.HasSuffix(l.MediaType, "zstd")
}
