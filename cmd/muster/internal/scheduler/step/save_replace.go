package step

import (
	"fmt"
	"os"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// As in pyxis, every node of every step saves its own container, and the last one to save to a path wins. This file tells
// the user when that may lose a container.

// warnOfSharedPath tells the user that a step will replace what another step of its job has saved. Slurm's first step (number 0) and
// the batch script (no number) get no warning.
func (r *Hooks) warnOfSharedPath(s *step, path string) {
	isFirst := s.Scheduler == "slurm" && (s.Number == "" || s.Number == "0")
	// Each node has its own copy of a named container, so a step sees all of the job's writes only if it runs on all of the job's nodes.
	hasAllWrites := s.InheritedName && len(s.Hosts) >= s.JobNodes
	if s.InheritedSave && !hasAllWrites && !isFirst && s.Speaks() {
		r.plugin.say("this step saves its own container as %s, replacing whatever the job's other steps save there; "+
			"to keep the writes of all steps, run them in one named container on one node", path)
	}
}

// replaceableVersion returns the current version of the file if replacing it loses nothing, and otherwise the zero Version. Nothing
// is lost if the step has just read the file as its image, or if its named container has written the file. An inherited image and the
// image of an existing container do not count, because they were read earlier.
func (v *saver) replaceableVersion(s *step) hostpath.Version {
	version, _ := hostpath.VersionOf(v.path) // the file need not exist
	isOwnImage := !s.InheritedImage && !v.named.reused && hostpath.Real(v.path) == hostpath.Real(s.Image)
	if isOwnImage || v.named.hasSaved(version) {
		return version
	}
	return hostpath.Version{}
}

// moveIntoPlace gives a complete file the name target, and returns a warning if that replaces an unexpected file. The caller
// must remove the name partial, which may remain.
func (v *saver) moveIntoPlace(partial, target string) (warning string, _ error) {
	// Of several nodes that finish at the same moment, only one can create the link, even on NFS.
	err := os.Link(partial, target)
	if err == nil {
		return "", nil
	}
	found, err := hostpath.VersionOf(target)
	if err == nil && !v.inContainer && found.OnThisNode() != v.replaceable.OnThisNode() {
		warning = fmt.Sprintf("this container has replaced %s, which another node, step or job may have saved; only the last one is kept, "+
			"so save from one node, and give each job its own path", v.path)
	}
	return warning, os.Rename(partial, target)
}
