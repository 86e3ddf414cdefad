package sociv2

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"

	"github.com/opencontainers/go-digest"
	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/origin"
)

// SOCI's annotations.
const (
	indexDigest = "com.amazon.soci.index-digest"          // on an image's manifest and its entry
	imageDigest = "com.amazon.soci.image-manifest-digest" // on the entry of a SOCI index
	layerType   = "com.amazon.soci.image-layer-mediaType" // on a zTOC
)

var validTag = regexp.MustCompile(`^\w[\w.-]{0,127}$`)

// ociTypes maps Docker's media types to OCI's. The blobs are the same. Only an OCI manifest has annotations, and some
// registries and clients refuse a mixture of the two families.
var ociTypes = map[string]string{
	"application/vnd.docker.container.image.v1+json":            oci.MediaTypeImageConfig,
	"application/vnd.docker.image.rootfs.diff.tar":              oci.MediaTypeImageLayer,
	"application/vnd.docker.image.rootfs.diff.tar.gzip":         oci.MediaTypeImageLayerGzip,
	"application/vnd.docker.image.rootfs.diff.tar.zstd":         oci.MediaTypeImageLayerZstd,
	"application/vnd.docker.image.rootfs.foreign.diff.tar":      "application/vnd.oci.image.layer.nondistributable.v1.tar",
	"application/vnd.docker.image.rootfs.foreign.diff.tar.gzip": "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip",
}

func ociType(t string) string { return cmp.Or(ociTypes[t], t) }

func isList(mediaType string) bool {
	return mediaType == origin.MediaTypeIndex || mediaType == origin.MediaTypeDockerList
}

// isImage tells the image of a platform from attestations and other artifacts.
func isImage(entry oci.Descriptor) bool {
	return (entry.MediaType == origin.MediaTypeManifest || entry.MediaType == origin.MediaTypeDocker) &&
		(entry.ArtifactType == "" || ociType(entry.ArtifactType) == oci.MediaTypeImageConfig) &&
		entry.Platform != nil && entry.Platform.OS != "unknown"
}

// asImageIndex reads source as an image index in which every image has a platform.
func asImageIndex(ctx context.Context, repo origin.Repository, source origin.Manifest) (list oci.Index, err error) {
	if !isList(source.MediaType) {
		list.Manifests = []oci.Descriptor{{MediaType: source.MediaType, Digest: digest.Digest(source.Digest), Size: int64(len(source.Body))}}
	} else if err := json.Unmarshal(source.Body, &list); err != nil {
		return list, fmt.Errorf("%w: image index: %v", origin.ErrProtocol, err)
	}
	for i, entry := range list.Manifests {
		if isList(entry.MediaType) {
			return list, fmt.Errorf("%w: the image index contains another; name the inner one by its digest, %s", origin.ErrUnsupported, entry.Digest)
		}
		if entry.Platform == nil {
			if list.Manifests[i].Platform, err = platformOf(ctx, repo, entry); err != nil {
				return list, err
			}
		}
	}
	if !slices.ContainsFunc(list.Manifests, isImage) {
		return list, fmt.Errorf("%w: SOCI v2 needs a container image with a platform", origin.ErrUnsupported)
	}
	return list, nil
}

// platformOf reads an image's platform from its config. It is nil for an artifact.
func platformOf(ctx context.Context, repo origin.Repository, entry oci.Descriptor) (*oci.Platform, error) {
	doc, err := repo.Manifest(ctx, string(entry.Digest))
	if err != nil {
		return nil, err
	}
	blobs := doc.Blobs()
	if len(blobs) == 0 || ociType(blobs[0].MediaType) != oci.MediaTypeImageConfig {
		return nil, nil
	}
	config, err := origin.ReadBlob(ctx, repo, blobs[0], origin.MaxDocument)
	if err != nil {
		return nil, err
	}
	var p oci.Platform
	if err := json.Unmarshal(config, &p); err != nil {
		return nil, fmt.Errorf("%w: config: %v", origin.ErrProtocol, err)
	}
	if p.OS == "" || p.Architecture == "" {
		return nil, nil
	}
	return &p, nil
}

// indexesIn lists the SOCI indexes of doc, which may be anything.
func indexesIn(doc origin.Manifest) []oci.Descriptor {
	var list oci.Index
	if json.Unmarshal(doc.Body, &list) != nil {
		return nil
	}
	return slices.DeleteFunc(list.Manifests, func(d oci.Descriptor) bool { return d.ArtifactType != origin.MediaTypeSOCIv2 })
}

// convertManifest returns an image's manifest with OCI media types, naming index unless that is nil. A manifest that
// needs no change keeps its bytes, and so its digest.
func convertManifest(doc origin.Manifest, index *oci.Descriptor) ([]byte, error) {
	var m oci.Manifest
	if err := json.Unmarshal(doc.Body, &m); err != nil {
		return nil, fmt.Errorf("%w: manifest %s: %v", origin.ErrProtocol, doc.Digest, err)
	}
	if doc.MediaType == origin.MediaTypeManifest && (index == nil || m.Annotations[indexDigest] == string(index.Digest)) {
		return doc.Body, nil
	}
	m.MediaType, m.Config.MediaType = origin.MediaTypeManifest, ociType(m.Config.MediaType)
	for i, l := range m.Layers {
		m.Layers[i].MediaType = ociType(l.MediaType)
	}
	if index != nil {
		annotate(&m.Annotations, indexDigest, index.Digest)
	}
	return json.Marshal(m)
}

// convertIndex turns a version 1 index into version 2. soci-snapshotter decodes an index into this type, encodes it
// again, and expects the same digest.
func convertIndex(v1 []byte) ([]byte, error) {
	var m oci.Manifest
	if err := json.Unmarshal(v1, &m); err != nil {
		return nil, err
	}
	m.Config.MediaType, m.Subject = origin.MediaTypeSOCIv2, nil
	for _, l := range m.Layers {
		if t, ok := l.Annotations[layerType]; ok {
			l.Annotations[layerType] = ociType(t)
		}
	}
	return json.Marshal(m)
}

// entryFor is entry, pointing at the OCI manifest body.
func entryFor(entry oci.Descriptor, body []byte) oci.Descriptor {
	entry.MediaType, entry.Digest, entry.Size = origin.MediaTypeManifest, digest.FromBytes(body), int64(len(body))
	entry.ArtifactType, entry.Data, entry.URLs = ociType(entry.ArtifactType), nil, nil
	return entry
}

// link makes the entries of an image and its SOCI index name each other.
func link(image, index *oci.Descriptor) {
	index.Platform = image.Platform
	annotate(&image.Annotations, indexDigest, index.Digest)
	annotate(&index.Annotations, imageDigest, image.Digest)
}

func annotate(annotations *map[string]string, key string, d digest.Digest) {
	if *annotations == nil {
		*annotations = map[string]string{}
	}
	(*annotations)[key] = string(d)
}

func encodeImageIndex(list oci.Index) ([]byte, error) {
	list.SchemaVersion, list.MediaType = 2, origin.MediaTypeIndex
	return json.Marshal(list)
}
