package origin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// Media types and annotations of SOCI (awslabs/soci-snapshotter).
const (
	MediaTypeSOCIv1   = "application/vnd.amazon.soci.index.v1+json"
	MediaTypeSOCIv2   = "application/vnd.amazon.soci.index.v2+json"
	MediaTypeZtoc     = "application/octet-stream"
	MediaTypePrefetch = "application/vnd.amazon.soci.prefetch.v1+json"

	annLayerDigest = "com.amazon.soci.image-layer-digest"
	annTool        = "com.amazon.soci.build-tool-identifier"
	annIndexDigest = "com.amazon.soci.index-digest"
	annImageDigest = "com.amazon.soci.image-manifest-digest"
)

// Media types and annotations that muster adds to a SOCI index, and that SOCI ignores. Additional layers hold packed
// layer indexes, file digests and the startup profile. An annotation records the order of pushes.
const (
	MediaTypePacked  = "application/vnd.muster.ztoc.v1"
	MediaTypeProfile = "application/vnd.muster.profile.v1"
	MediaTypeDigests = "application/vnd.muster.file-digests.v1" // with the annotations of packed indexes

	AnnotationPackedLayer  = "hpc.muster.layer-digest"
	AnnotationPackedLayers = "hpc.muster.layer-digests" // for a blob with several indexes, in order: digest=bytes,digest=bytes,…
	AnnotationFileDigests  = "hpc.muster.file-digests"  // in the same form: file digests that follow those indexes in the blob
	AnnotationGeneration   = "hpc.muster.generation"    // greater than that of every index that the image had before
)

// An Index is a SOCI index attached to an image: the tables of contents of some or all of its layers.
type Index struct {
	Version  int // 1: found by referrers or tag; 2: named by the image or its index
	Digest   ztoc.Digest
	Bytes    int64                      // size of its manifest
	Tool     string                     // the tool that built it
	Others   []Descriptor               // layers of other types, in order, added by tools other than SOCI
	Ztocs    map[ztoc.Digest]Descriptor // by layer digest; layers without one are not an error
	Prefetch map[ztoc.Digest]Descriptor // SOCI's lists of spans to fetch first, by layer digest

	Generation int // see AnnotationGeneration; 0 without it
}

func generation(annotations map[string]string) int {
	if n, ok := number(annotations[AnnotationGeneration]); ok && n < 1<<30 {
		return int(n)
	}
	return 0
}

// score ranks the indexes of an image, since SOCI leaves open which of several is meant. Compare with slices.Compare.
func (x Index) score(img Image) []int64 {
	var covered, packed, profile int64
	for _, l := range img.Layers {
		isPacked := slices.ContainsFunc(x.Others, func(d Descriptor) bool {
			named := d.Annotations[AnnotationPackedLayer] + d.Annotations[AnnotationPackedLayers]
			return d.MediaType == MediaTypePacked && strings.Contains(named, string(l.Digest))
		})
		if isPacked {
			packed += l.Size
		}
		if _, ok := x.Ztocs[l.Digest]; ok || isPacked {
			covered += l.Size
		}
	}
	for _, d := range x.Others {
		if d.MediaType == MediaTypeProfile {
			profile = d.Size
		}
	}
	// Earlier versions wrote no generation. Their profiles grow with every run.
	return []int64{covered, min(profile, 1), packed, int64(x.Generation), profile}
}

// Size returns the total size of all ztocs of the index.
func (x Index) Size() int64 {
	var n int64
	for _, d := range x.Ztocs {
		n += d.Size
	}
	return n
}

// Empty reports whether x has nothing that could be used.
func (x Index) Empty() bool { return len(x.Ztocs) == 0 && len(x.Others) == 0 }

// A Found is an index attached to an image. If it is unusable, Reason explains why.
type Found struct {
	Index
	Reason string
}

// FindIndex returns the SOCI index that img names (version 2), or else the best one that refers to img (version 1). It
// prefers indexes that cover more layer bytes, then those with a startup profile, then packed ones, then the newest. If
// the index is missing, dangling or invalid, the result is empty and reason explains why. It fails only if ctx is done.
func FindIndex(ctx context.Context, repo Repository, img Image) (x Index, reason string, err error) {
	var reasons []string
	if name := indexName(img); name != "" {
		f := readNamed(ctx, repo, img, name)
		if f.Reason == "" {
			return f.Index, "", nil
		}
		reasons = append(reasons, f.Reason)
	}
	list, why, err := referringIndexes(ctx, repo, img)
	var best []int64
	for _, f := range list {
		if f.Reason != "" {
			reasons = append(reasons, f.Reason)
			continue
		}
		if score := f.score(img); slices.Compare(score, best) > 0 {
			x, best = f.Index, score
		}
	}
	if err != nil || !x.Empty() {
		return x.withNewestDigests(list), "", err
	}
	if why != "" {
		reasons = append(reasons, why)
	}
	return x, strings.Join(reasons, "; "), nil
}

// FindCoveredIndex is like FindIndex, but returns only the index that img's own manifest names. An image index above the manifest may
// not be what the user has named, or the policy has approved.
func FindCoveredIndex(ctx context.Context, repo Repository, img Image) (x Index, reason string, err error) {
	name := img.Annotations[annIndexDigest]
	if name == "" {
		return x, "its digest covers no index, and an attached one is trusted only for a tag without policy.command", nil
	}
	f := readNamed(ctx, repo, img, name)
	return f.Index, f.Reason, context.Cause(ctx)
}

// withNewestDigests puts the packed layer indexes and file digests of the newest index that has file digests before x's own.
// A push that corrects them must take effect even if an older index is preferred for its startup profile.
func (x Index) withNewestDigests(newestFirst []Found) Index {
	hasDigests := func(d Descriptor) bool {
		return d.MediaType == MediaTypeDigests || d.Annotations[AnnotationFileDigests] != ""
	}
	for _, f := range newestFirst {
		if f.Generation > x.Generation && slices.ContainsFunc(f.Others, hasDigests) {
			newer := slices.DeleteFunc(slices.Clone(f.Others), func(d Descriptor) bool { return d.MediaType == MediaTypeProfile })
			x.Others = append(newer, x.Others...)
			break
		}
	}
	return x
}

// ListIndexes returns all SOCI indexes of img. The one that img names comes first. Those that refer to img follow,
// sorted by descending generation and then by digest, so that all nodes of a job see the same order. why explains why
// there are no more. It fails only if ctx is done.
func ListIndexes(ctx context.Context, repo Repository, img Image) (list []Found, why string, err error) {
	if name := indexName(img); name != "" {
		list = append(list, readNamed(ctx, repo, img, name))
	}
	more, why, err := referringIndexes(ctx, repo, img)
	if err != nil {
		return nil, "", err
	}
	return append(list, more...), why, nil
}

// referringIndexes reads the version 1 indexes of img concurrently.
func referringIndexes(ctx context.Context, repo Repository, img Image) (list []Found, why string, err error) {
	refs, err := repo.Referrers(ctx, img.Digest, MediaTypeSOCIv1)
	switch {
	case ctx.Err() != nil:
		return nil, "", context.Cause(ctx)
	case err != nil:
		return list, "referrers: " + brief(err), nil
	case len(refs.Manifests) == 0:
		return list, refs.Reason, nil
	}
	slices.SortFunc(refs.Manifests, func(a, b Descriptor) int {
		return cmp.Or(cmp.Compare(generation(b.Annotations), generation(a.Annotations)), cmp.Compare(a.Digest, b.Digest))
	})
	list = make([]Found, min(len(refs.Manifests), maxIndexes))
	g := panics.NewGroup()
	for i, d := range refs.Manifests[:len(list)] {
		g.Go(func() error {
			x, err := readIndex(ctx, repo, img, d.Digest, 1)
			if list[i].Index = x; err != nil {
				list[i] = Found{Index{Version: 1, Digest: d.Digest}, fmt.Sprintf("SOCI index %s: %s", d.Digest, brief(err))}
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return nil, "", err
	}
	if ctx.Err() != nil {
		return nil, "", context.Cause(ctx)
	}
	return list, "", nil
}

// maxIndexes bounds how many referring indexes are looked at.
const maxIndexes = 8

// indexName returns the digest of the SOCI index that an image names. SOCI's conversion annotates both the manifest and
// its descriptor. Tools that copy a single platform keep the annotation but drop the index.
func indexName(img Image) string {
	name := cmp.Or(img.Annotations[annIndexDigest], img.IndexDescriptor.Annotations[annIndexDigest])
	if name != "" || len(img.IndexManifest) == 0 {
		return name
	}
	// An index in the same OCI index may name the manifest, not the other way round.
	if m, err := parseManifest(MediaTypeIndex, img.IndexManifest); err == nil {
		for _, d := range m.manifests {
			if d.ArtifactType == MediaTypeSOCIv2 && d.Annotations[annImageDigest] == string(img.Digest) {
				name = string(d.Digest)
			}
		}
	}
	return name
}

func readNamed(ctx context.Context, repo Repository, img Image, name string) Found {
	f := Found{Index: Index{Version: 2}}
	d, err := ztoc.ParseDigest(name)
	if err != nil {
		f.Reason = "the image's SOCI index annotation is not a digest"
		return f
	}
	f.Digest = d
	if x, err := readIndex(ctx, repo, img, d, 2); err != nil {
		f.Reason = fmt.Sprintf("the SOCI index %s that the image names: %s", d, brief(err))
	} else {
		f.Index = x
	}
	return f
}

// maxZtoc limits the size that an index may state for one zTOC, in bytes.
const maxZtoc = 1 << 30

func readIndex(ctx context.Context, repo Repository, img Image, d ztoc.Digest, version int) (Index, error) {
	doc, err := repo.Manifest(ctx, string(d))
	if err != nil {
		return Index{}, err
	}
	m, err := parseManifest(doc.MediaType, doc.Body)
	if err != nil {
		return Index{}, err
	}
	want := MediaTypeSOCIv1
	if version == 2 {
		want = MediaTypeSOCIv2
	}
	if m.index || m.config.MediaType != want && m.artifactType != want {
		return Index{}, fmt.Errorf("%w: not a SOCI index of version %d", ErrProtocol, version)
	}
	if version == 1 && m.subject != "" && m.subject != img.Digest {
		return Index{}, fmt.Errorf("%w: it belongs to another image", ErrProtocol)
	}
	layers := map[ztoc.Digest]bool{}
	for _, l := range img.Layers {
		layers[l.Digest] = true
	}
	x := Index{Version: version, Digest: d, Bytes: int64(len(doc.Body)), Tool: clean(m.annotations[annTool]), Ztocs: map[ztoc.Digest]Descriptor{}, Prefetch: map[ztoc.Digest]Descriptor{}}
	x.Generation = generation(m.annotations)
	for _, z := range m.layers {
		if z.Size <= 0 || z.Size > maxZtoc {
			continue
		}
		l, err := ztoc.ParseDigest(z.Annotations[annLayerDigest])
		known := err == nil && layers[l]
		switch {
		case z.MediaType != MediaTypeZtoc && z.MediaType != MediaTypePrefetch:
			x.Others = append(x.Others, z)
		case known && z.MediaType == MediaTypeZtoc:
			x.Ztocs[l] = z
		case known:
			x.Prefetch[l] = z
		}
	}
	if x.Empty() {
		return Index{}, fmt.Errorf("%w: it has no ztoc for a layer of this image", ErrProtocol)
	}
	return x, nil
}
