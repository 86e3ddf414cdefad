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

// StepVersion returns the digest that a tag means in this process's job step, given the one that this node has found. They
// differ if the tag has moved since the step's first node resolved it. Only a task's first use of a tag follows that node,
// because a task may push an image and then run it. Callers whose digests are of different kinds must give different names.
func StepVersion(cache *store.Store, name string, found ztoc.Digest) ztoc.Digest {
	step, ok := launch.CurrentStep()
	if !ok || !firstUse(cache, fmt.Sprintln("version", step, name)) {
		return found
	}
	agreed, err := ztoc.ParseDigest(jobswarm.AgreeOnVersion(step, name, string(found)))
	if err != nil {
		return found
	}
	return agreed
}

// followStep replaces an image that was opened by its tag, if the step's other nodes run another version of that tag.
func (p Opener) followStep(ctx context.Context, img *image.Image, leave func(), o image.Options) (*image.Image, func(), error) {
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
	img, err := p.direct(ctx, ref.String(), ref.WithDigest(agreed), o)
	if err != nil {
		return nil, nil, fmt.Errorf("the tag has moved since this step's first node started: %w", err)
	}
	return img, nil, nil
}
