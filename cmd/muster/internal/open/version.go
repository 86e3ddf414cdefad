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

// StepVersion returns the digest that all nodes of this job step should use for a tag. The found parameter is the digest that this
// node has resolved. The result differs from found if the tag has moved since the step's earliest node resolved it.
//
// StepVersion overrides the digest only the first time that a task uses a tag, because the task may later push a new image to that tag and
// expect to run it. On a later use, StepVersion returns the given digest unchanged, and records it as the step's version.
//
// The name parameter identifies the tag and the kind of digest. A caller that passes the digest of a platform's manifest must not
// use the same name as a caller that may pass the digest of a multi-platform index.
func StepVersion(cache *store.Store, name string, found ztoc.Digest) ztoc.Digest {
	step, ok := launch.CurrentStep()
	if !ok {
		return found
	}
	if !firstUse(cache, fmt.Sprintln("version", step, name)) {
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
func (p Opener) followStep(ctx context.Context, l *launch.Launch, img *image.Image, leave func(), o image.Options) (*image.Image, func(), error) {
	ref := img.Resolved.Ref
	ref.Digest = ""
	agreed := StepVersion(o.Store, fmt.Sprintln("manifest of", ref, cmp.Or(o.Platform, origin.DefaultPlatform())), img.Resolved.Digest)
	if agreed == img.Resolved.Digest {
		return img, leave, nil
	}
	_ = img.Close()
	if leave != nil {
		leave()
	}
	o.Log.Warn(TagMovedWarning, "image", ref, "digest", agreed)
	img, leave, err := p.open(ctx, l, ref.String(), ref.WithDigest(agreed), o)
	if err != nil {
		return nil, nil, fmt.Errorf("the tag has moved since this step's first node started: %w", err)
	}
	return img, leave, nil
}
