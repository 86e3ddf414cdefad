package image

import (
	"cmp"
	"runtime"

	"github.com/muster-hpc/muster/lazyfs"
)

// commandMemory bounds the decompressed bytes in memory for ServerOptions.Command. It is larger than for other mounts,
// because startups return to spans that they have read before. It is released when reading stops.
const commandMemory = 96 << 20

// ServerOptions say what the FUSE server of an image is for.
type ServerOptions struct {
	Cores int // that decompress; 0: the default
	// Command says that a program is about to start from the image, and that this process exists only for it. By default it
	// then uses all cores that it may.
	Command      bool
	Metrics      bool // count waits and read errors in the store, where an agent finds them
	AlwaysXattrs bool // as in lazyfs.Config
}

// ServerConfig is Config for a process whose work is to serve the image. It sets GOMAXPROCS to match.
func (im *Image) ServerConfig(o ServerOptions) lazyfs.Config {
	c := im.config
	c.Inflaters, c.AlwaysXattrs = o.Cores, o.AlwaysXattrs
	if o.Command {
		c.Inflaters = cmp.Or(o.Cores, lazyfs.DefaultInflaters())
		c.Memory = max(commandMemory, lazyfs.DefaultMemory(c.Inflaters))
	}
	if o.Metrics {
		c.Counter = im.o.Store
	}
	if c.Inflaters > 0 {
		runtime.GOMAXPROCS(lazyfs.Threads(c.Inflaters))
	}
	return c
}
