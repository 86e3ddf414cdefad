package runtime

import specs "github.com/opencontainers/runtime-spec/specs-go"

// Drivers is what device drivers need in a container besides bind mounts.
type Drivers struct {
	Libraries []string     // paths in the container to add to the dynamic linker's cache
	Hooks     []specs.Hook // host programs that run once all mounts are in place, as OCI createContainer hooks do
	Groups    []int        // supplementary groups; only root can grant them
}
