package jobhooks

import "embed"

// Source holds the C sources of the scheduler plug-ins, so that they can be built against a site's own headers.
//
//go:embed enter/*.h slurm/spank flux/shell
var Source embed.FS
