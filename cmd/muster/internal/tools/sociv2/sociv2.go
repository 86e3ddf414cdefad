// Package sociv2 publishes an image in SOCI's version 2 format, the only one that soci-snapshotter uses by default.
//
// In that format the image's manifest names its index, so the result is a new image with the same layers and config:
//
//  1. The source is read once. A single manifest is treated as an image index with one entry.
//  2. Each selected platform is indexed. Its index is attached to the source as version 1, which uploads the blobs.
//     The registry may refuse the attachment, since version 2 does not need it.
//  3. The same index is pushed as version 2, and then a copy of the platform's manifest that names it.
//  4. An image index that lists both is pushed under the new tag. No earlier step changes that tag.
//
// The result depends only on the source and the indexes, so repeating a run reproduces its digests.
package sociv2

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/containerd/platforms"
	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/ztoc"
)

// Options say what to publish.
type Options struct {
	Tag      string // of the result, in the source's repository
	Platform string // the only platform to index; empty: all Linux platforms
	// Build makes the index of an image.
	Build func(ctx context.Context, ref origin.Reference, platform string) (*image.Index, error)
}

// A Result describes the published image.
type Result struct {
	Image     string      `json:"image"`
	Published string      `json:"published"` // the new reference
	Digest    ztoc.Digest `json:"digest"`
	Previous  ztoc.Digest `json:"previous,omitempty"` // what the tag named before
	Platforms []Platform  `json:"platforms"`
}

// A Platform is one image of a Result.
type Platform struct {
	Platform string             `json:"platform"`
	Manifest ztoc.Digest        `json:"manifest"`
	Index    ztoc.Digest        `json:"index,omitempty"`  // its version 2 index
	Layers   []image.IndexLayer `json:"layers,omitempty"` // if it was indexed in this run
	Reason   string             `json:"reason,omitempty"` // why it was not
	// NotAttached is why the registry refused to attach the index to the source too.
	NotAttached string `json:"notAttached,omitempty"`
}

type publisher struct {
	Options
	repo    origin.Repository
	chosen  ztoc.Digest      // the manifest that Options.Platform selects
	earlier []oci.Descriptor // the version 2 indexes that the source and the tag list already
}

// Publish converts the image ref.
func Publish(ctx context.Context, client *origin.Client, ref origin.Reference, o Options) (*Result, error) {
	target, err := targetOf(ref, o.Tag)
	if err != nil {
		return nil, err
	}
	repo, err := client.Repository(ref)
	if err != nil {
		return nil, err
	}
	previous, err := readTag(ctx, repo, o.Tag)
	if err != nil {
		return nil, err
	}
	source := previous
	if ref.Digest != "" || ref.Tag != o.Tag || source.Digest == "" {
		if source, err = readSource(ctx, repo); err != nil {
			return nil, err
		}
	}
	list, err := asImageIndex(ctx, repo, source)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", ref, err)
	}
	p := &publisher{Options: o, repo: repo, earlier: append(indexesIn(previous), indexesIn(source)...)}
	if o.Platform != "" {
		if p.chosen, err = choose(ctx, client, ref.WithDigest(source.Digest), o.Platform); err != nil {
			return nil, err
		}
	}
	r := &Result{Image: ref.String(), Published: target.String(), Previous: previous.Digest}
	if list.Manifests, r.Platforms, err = p.convertAll(ctx, list.Manifests); err != nil {
		return nil, err
	}
	if r.Digest, err = p.moveTag(ctx, previous.Digest, list); err != nil {
		return nil, err
	}
	return r, nil
}

// targetOf is ref with another tag.
func targetOf(ref origin.Reference, tag string) (origin.Reference, error) {
	invalid := func(message, next string) (origin.Reference, error) {
		return ref, &origin.Error{Image: ref.String(), Message: message, Next: next, Err: origin.ErrUsage}
	}
	switch {
	case ref.IsFile():
		return invalid("an image file cannot be published", "name an image in a registry")
	case ref.Tag == "" && ref.Digest == "":
		return invalid("the source needs a tag or a digest", "write "+ref.Name()+":TAG")
	case !validTag.MatchString(tag):
		return invalid(fmt.Sprintf("%.200q is not a tag", tag), "give only the part after the colon, such as 1.2-soci")
	}
	ref.Tag, ref.Digest = tag, ""
	return ref, nil
}

func readSource(ctx context.Context, repo origin.Repository) (origin.Manifest, error) {
	ref := repo.Reference()
	if ref.Digest != "" {
		return repo.Manifest(ctx, string(ref.Digest))
	}
	return origin.CurrentManifest(ctx, repo, ref.Tag)
}

// choose is the manifest that ref means for a platform.
func choose(ctx context.Context, client *origin.Client, ref origin.Reference, platform string) (ztoc.Digest, error) {
	repo, err := client.Repository(ref)
	if err != nil {
		return "", err
	}
	img, err := repo.Resolve(ctx, platform)
	return img.Digest, err
}

// readTag is what a tag names, or the zero Manifest.
func readTag(ctx context.Context, repo origin.Repository, tag string) (origin.Manifest, error) {
	m, err := origin.CurrentManifest(ctx, repo, tag)
	if errors.Is(err, origin.ErrNotFound) {
		return origin.Manifest{}, nil
	}
	return m, err
}

// convertAll converts the entries of an image index. The SOCI indexes come last: they have the platform of their
// image, and clients take the first entry that matches.
func (p *publisher) convertAll(ctx context.Context, entries []oci.Descriptor) ([]oci.Descriptor, []Platform, error) {
	var images, indexes []oci.Descriptor
	var results []Platform
	for _, entry := range entries {
		switch {
		case entry.ArtifactType == origin.MediaTypeSOCIv2: // listed again below if an image still names it
		case !isImage(entry):
			images = append(images, entry)
		default:
			converted, index, result, err := p.convert(ctx, entry)
			if err != nil {
				return nil, nil, fmt.Errorf("%s: %w", result.Platform, err)
			}
			images, results = append(images, converted), append(results, result)
			if index != nil {
				indexes = append(indexes, *index)
			}
		}
	}
	if !slices.ContainsFunc(results, func(r Platform) bool { return r.Layers != nil }) {
		reasons := []string{"no platform has a layer that SOCI can load lazily"}
		for _, r := range results {
			reasons = append(reasons, r.Platform+": "+r.Reason)
		}
		return nil, nil, fmt.Errorf("%s: %w: %s", p.repo.Reference(), image.ErrNoIndexNeeded, errtext.Cause(reasons...))
	}
	return append(images, indexes...), results, nil
}

// convert pushes the manifests of one platform, and returns their entries. index is nil if it has none.
func (p *publisher) convert(ctx context.Context, entry oci.Descriptor) (_ oci.Descriptor, index *oci.Descriptor, r Platform, err error) {
	r.Platform = platforms.Format(*entry.Platform)
	doc, err := p.repo.Manifest(ctx, string(entry.Digest))
	if err != nil {
		return entry, nil, r, err
	}
	built, reason, err := p.build(ctx, entry)
	if err != nil {
		return entry, nil, r, err
	}
	if r.Reason = reason; built == nil {
		index = p.earlierIndex(doc)
	} else if index, r.NotAttached, err = p.pushIndex(ctx, built); err != nil {
		return entry, nil, r, err
	} else {
		r.Layers = built.Layers
	}
	body, err := convertManifest(doc, index)
	if err != nil {
		return entry, nil, r, err
	}
	if r.Manifest = ztoc.DigestOf(body); r.Manifest != doc.Digest {
		if _, err := p.repo.PushManifest(ctx, origin.MediaTypeManifest, body, ""); err != nil {
			return entry, nil, r, err
		}
		entry = entryFor(entry, body)
	}
	if index != nil {
		r.Index = ztoc.Digest(index.Digest)
		link(&entry, index)
	}
	return entry, index, r, nil
}

// build indexes a platform, or says why it is left out.
func (p *publisher) build(ctx context.Context, entry oci.Descriptor) (_ *image.Index, reason string, _ error) {
	d := ztoc.Digest(entry.Digest)
	switch {
	case p.chosen != "" && p.chosen != d:
		return nil, "not selected by --platform", nil
	case entry.Platform.OS != "linux":
		return nil, "not a Linux image", nil
	}
	x, err := p.Build(ctx, p.repo.Reference().WithDigest(d), platforms.Format(*entry.Platform))
	if err != nil && !errors.Is(err, image.ErrNoIndexNeeded) {
		return nil, "", err
	}
	if err != nil || !slices.ContainsFunc(x.Layers, func(l image.IndexLayer) bool { return l.SOCI > 0 }) {
		return nil, "every layer is smaller than --min-layer, or is not plain gzip or tar", nil
	}
	return x, "", nil
}

// pushIndex pushes x in both versions, and returns the descriptor of version 2 and any reason why version 1 was refused.
func (p *publisher) pushIndex(ctx context.Context, x *image.Index) (_ *oci.Descriptor, notAttached string, _ error) {
	body, err := convertIndex(x.Manifest)
	if err != nil {
		return nil, "", err
	}
	attaching := &optionalManifests{Repository: p.repo}
	if err := x.Push(ctx, attaching); err != nil {
		return nil, "", err
	}
	if _, err := p.repo.PushManifest(ctx, origin.MediaTypeManifest, body, ""); err != nil {
		return nil, "", err
	}
	d := entryFor(oci.Descriptor{ArtifactType: origin.MediaTypeSOCIv2}, body)
	return &d, attaching.refusal, nil
}

// optionalManifests records the registry's refusal of a manifest instead of failing. Blobs and outages still fail.
type optionalManifests struct {
	origin.Repository
	refusal string
}

func (r *optionalManifests) PushManifest(ctx context.Context, mediaType string, body []byte, tag string) (ztoc.Digest, error) {
	d, err := r.Repository.PushManifest(ctx, mediaType, body, tag)
	refusal, ok := errors.AsType[*origin.Error](err)
	if !ok || origin.Unavailable(err) {
		return d, err
	}
	r.refusal = refusal.Op + ": " + cmp.Or(refusal.Message, refusal.Err.Error())
	return ztoc.DigestOf(body), nil
}

// earlierIndex is the index that an earlier run gave this very image, so that platforms can be indexed one at a time.
func (p *publisher) earlierIndex(doc origin.Manifest) *oci.Descriptor {
	for _, index := range p.earlier {
		body, err := convertManifest(doc, &index)
		if err == nil && index.Annotations[imageDigest] == string(ztoc.DigestOf(body)) {
			return &index
		}
	}
	return nil
}

// moveTag points the tag at list, unless someone else has pushed to it since it named previous. Registries have no
// compare-and-swap, but indexing takes minutes and the remaining window is one round trip.
func (p *publisher) moveTag(ctx context.Context, previous ztoc.Digest, list oci.Index) (ztoc.Digest, error) {
	body, err := encodeImageIndex(list)
	if err != nil {
		return "", err
	}
	now, err := readTag(ctx, p.repo, p.Tag)
	switch {
	case err != nil:
		return "", err
	case now.Digest == ztoc.DigestOf(body): // a registry with immutable tags would refuse the push
		return now.Digest, nil
	case now.Digest != previous:
		return "", fmt.Errorf("tag %s changed while the image was being indexed, so it was not overwritten; run the command again", p.Tag)
	}
	return p.repo.PushManifest(ctx, origin.MediaTypeIndex, body, p.Tag)
}
