package open

import (
	"cmp"
	"context"
	"fmt"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/ztoc"
)

// TagMovedWarning tells the user that StepVersion has returned an earlier version.
const TagMovedWarning = "the tag has moved; using the version that this step's first node found"

// StepVersion returns the digest that all nodes of this job step should use for a tag. The caller passes the digest that this node has
// resolved (found). If another node resolved the tag first, StepVersion returns that node's digest, even if the tag has since moved.
//
// StepVersion substitutes a digest only the first time that a task uses the tag, because the task may later push a new image and expect
// to run it. A later call returns found, and also records found for the nodes that have not used the tag yet.
//
// The digest is recorded under name, which must identify both the tag and the kind of digest. Otherwise, a caller that expects a manifest
// digest could receive the digest of a multi-platform index.
func StepVersion(cache *store.Store, name string, found ztoc.Digest) ztoc.Digest {
	step, ok := launch.CurrentStep()
	if !ok {
		return found
	}
	if earlier := countStart(cache, fmt.Sprintln("version", step, name)); earlier > 0 {
		jobswarm.ReplaceVersion(step, name, string(found))
		return found
	}
	agreed, err := ztoc.ParseDigest(jobswarm.AgreeOnVersion(step, name, string(found)))
	if err != nil {
		return found
	}
	return agreed
}

// followStep makes this node use the same version of a tag as the rest of its job step. If img is another version, followStep
// closes img and opens the step's version by its digest.
func (p Opener) followStep(ctx context.Context, l *launch.Launch, name string, img *image.Image, leave func(), o image.Options) (*image.Image, func(), error) {
	ref := img.Resolved.Ref
	ref.Digest = ""
	agreed := p.Wanted // the wrapper's nodes have agreed on it, and the tag may have moved since
	if p.isWanted(img.Resolved, o.Platform) {
		agreed = StepVersion(o.Store, fmt.Sprintln("manifest of", ref, cmp.Or(o.Platform, origin.DefaultPlatform())), img.Resolved.Digest)
	}
	if agreed == img.Resolved.Digest {
		return img, leave, nil
	}
	_ = img.Close()
	if leave != nil {
		leave()
	}
	o.Log.Warn(TagMovedWarning, "image", ref, "digest", agreed)
	img, leave, err := p.open(ctx, l, name, ref.WithDigest(agreed), o)
	if err != nil {
		return nil, nil, fmt.Errorf("the tag has moved, and this node cannot get the version that the step's first node runs: %w", err)
	}
	return img, leave, nil
}
