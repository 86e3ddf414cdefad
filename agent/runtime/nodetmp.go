package runtime

import (
	"slices"

	"github.com/muster-hpc/muster/internal/hostpath"
)

var nodeTmpDirs = []string{"/tmp", "/var/tmp"}

// nodeTmpBinds returns the mounts for JobDirs.NodeTmp. It leaves out a directory in which the image has files, since the command
// may need them, and one in which the container would leave a mount point or its working directory behind on the node.
func (s *stage) nodeTmpBinds(workdir string) (binds []Bind) {
	for _, dir := range nodeTmpDirs {
		needsMountPoint := func(b Bind) bool { return hostpath.Contains(dir, b.Target) && !s.existsOnHost(b.Target) }
		needsWorkdir := hostpath.Contains(dir, workdir) && !s.existsOnHost(workdir)
		if !needsWorkdir && !slices.ContainsFunc(s.spec.Binds, needsMountPoint) && !s.imageHasEntries(dir) {
			binds = append(binds, Bind{Source: dir, Target: dir, Optional: true})
		}
	}
	return binds
}

func (s *stage) existsOnHost(path string) bool {
	f, err := s.openOnHost(path)
	_ = f.Close() // also accepts nil
	return err == nil
}

func (s *stage) imageHasEntries(dir string) bool {
	entries, _ := listBeneath(s.tree, dir) // an unreadable directory has nothing to use
	return len(entries) > 0
}
