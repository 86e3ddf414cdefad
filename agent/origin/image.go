package origin

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/types"

	"github.com/muster-hpc/muster/ztoc"
)

// Media types that muster recognizes.
const (
	MediaTypeManifest   = string(types.OCIManifestSchema1)
	MediaTypeConfig     = string(types.OCIConfigJSON)
	MediaTypeIndex      = string(types.OCIImageIndex)
	MediaTypeDocker     = string(types.DockerManifestSchema2)
	MediaTypeDockerList = string(types.DockerManifestList)
)

// MaxDocument bounds manifests, indexes and configs, in bytes. Docker's own limit is 4 MiB for manifests.
const MaxDocument = 8 << 20

// maxListed bounds the layers of a manifest and the manifests of an index.
const maxListed = 1 << 16

// MaxLayers bounds the layers of an image. Docker builds about 125 at most.
const MaxLayers = 4096

var errSchema1 = fmt.Errorf("%w: an image of Docker's schema 1; push it again with a current docker or skopeo", ErrUnsupported)

// maxBlob limits the size in a descriptor, in bytes, so that sums of sizes cannot overflow.
const maxBlob = 1 << 44

// A Descriptor names a blob or manifest.
type Descriptor struct {
	MediaType    string
	Digest       ztoc.Digest
	Size         int64 // bytes
	Annotations  map[string]string
	ArtifactType string
	Platform     string   // "linux/arm64/v8", for a manifest within an index
	URLs         []string // download locations of a foreign layer
	Content      Content  `json:"-"` // set in Image.Layers
}

// Ref returns the descriptor's digest and size.
func (d Descriptor) Ref() ztoc.BlobRef { return ztoc.BlobRef{Digest: d.Digest, Size: d.Size} }

// An Image is a reference resolved for one platform. Later operations identify its content only by digest.
type Image struct {
	Ref         Reference
	Digest      ztoc.Digest // of Manifest
	MediaType   string
	Manifest    []byte
	Config      []byte
	ConfigFile  Config
	Layers      []Descriptor  // bottom first
	DiffIDs     []ztoc.Digest // one per layer; empty strings for an artifact
	Platform    string
	Annotations map[string]string // the manifest's own
	// The index the manifest was chosen from, for discovery of SOCI v2; empty if Ref names a manifest.
	IndexDigest     ztoc.Digest
	IndexManifest   []byte
	IndexDescriptor Descriptor // the manifest's descriptor in that index, with its annotations
	Above           [][]byte   // the indexes that lead from Ref to that one where indexes nest, outermost first

	File *FileSource `json:",omitempty"` // set if Ref names an image file
}

// read fills in the fields that derive from the image's manifest m and its config.
func (i *Image) read(m manifest) (err error) {
	i.Layers, i.Annotations = m.layers, m.annotations
	for n, c := range m.contents() {
		if i.Layers[n].Digest.IsIdentity() && !i.Ref.IsFile() { // it could expose or overwrite the cached data of another user's file
			return fmt.Errorf("%w: the digest of layer %d is reserved for image files", ErrUnsupported, n+1)
		}
		i.Layers[n].Content = c
	}
	if i.IsDirectory() {
		i.readListing()
	}
	if m.isArtifact() {
		i.ConfigFile, i.DiffIDs = m.artifactConfig(), make([]ztoc.Digest, len(m.layers))
		return nil
	}
	i.ConfigFile, i.DiffIDs, err = parseConfig(i.Config, len(m.layers))
	return err
}

// Reread validates an image that another process has resolved from ref for a platform. It verifies the manifest and
// config against their digests, and parses them again to recompute the derived fields. A digest in ref must lead to the
// manifest. The resolution of a tag cannot be verified, and is trusted.
func (i Image) Reread(ref Reference, platformSpec string) (Image, error) {
	i.Ref = ref
	m, err := parseManifest(i.MediaType, i.Manifest)
	if err == nil {
		err = m.checkImage()
	}
	if err == nil && (ztoc.DigestOf(i.Manifest) != i.Digest || ztoc.DigestOf(i.Config) != m.config.Digest) {
		err = fmt.Errorf("%w: not the manifest and config of %s", ztoc.ErrMismatch, i.Digest)
	}
	if err == nil {
		err = i.read(m)
	}
	if err == nil && ref.Digest != "" && !i.pinsContent(ref.Digest) {
		err = i.checkResolvesFrom(ref.Digest, platformSpec)
	}
	return i, err
}

// ResolvesFrom reports whether a digest leads to the image on a platform.
func (i Image) ResolvesFrom(d ztoc.Digest, platform string) bool {
	return i.checkResolvesFrom(d, platform) == nil
}

// checkResolvesFrom checks that the digest from resolves to the image for a platform. It must be the digest of the
// manifest, or of an index that leads to the manifest.
func (i Image) checkResolvesFrom(from ztoc.Digest, platformSpec string) error {
	want, err := parsePlatform(platformSpec)
	if err != nil {
		return err
	}
	at := from
	for _, index := range append(slices.Clone(i.Above), i.IndexManifest) {
		if at == i.Digest || ztoc.DigestOf(index) != at {
			continue
		}
		m, err := parseManifest(MediaTypeIndex, index)
		if err != nil {
			return err
		}
		d, err := m.choose(want)
		if err != nil {
			return err
		}
		at = d.Digest
	}
	if at != i.Digest {
		return fmt.Errorf("%w: %s is not what %s means for %s", ztoc.ErrMismatch, i.Digest, from, want)
	}
	return nil
}

// Size returns the total size of all layer blobs, each blob counted once.
func (i Image) Size() int64 {
	var n int64
	seen := map[ztoc.Digest]bool{}
	for _, l := range i.Layers {
		if !seen[l.Digest] {
			seen[l.Digest] = true
			n += l.Size
		}
	}
	return n
}

// Lowest returns the image with only its n lowest layers, or with all if n is 0. The manifest and config are unchanged.
func (i Image) Lowest(n int) Image {
	if n > 0 && n < len(i.Layers) {
		i.Layers, i.DiffIDs = i.Layers[:n], i.DiffIDs[:n]
	}
	return i
}

// A Config holds the fields of an image's config that muster uses.
type Config struct {
	OS, Architecture, Variant string
	Entrypoint, Cmd, Env      []string
	WorkingDir                string
	User                      string
	StopSignal                string
	Volumes                   []string // sorted
	Labels                    map[string]string
}

// A Manifest is a manifest or index as it was fetched: Body hashes to Digest.
type Manifest struct {
	MediaType string
	Digest    ztoc.Digest
	Body      []byte
}

// Blobs returns the config and layers of a manifest, or nil for an index or an invalid document.
func (m Manifest) Blobs() []Descriptor {
	p, err := parseManifest(m.MediaType, m.Body)
	if err != nil || p.index {
		return nil
	}
	return append([]Descriptor{p.config}, p.layers...)
}

// manifest is a parsed manifest or index. Either layers or manifests is empty.
type manifest struct {
	mediaType    string
	index        bool
	config       Descriptor
	layers       []Descriptor
	manifests    []Descriptor
	annotations  map[string]string
	subject      ztoc.Digest
	artifactType string
}

// parseManifest parses an OCI or Docker manifest or index. contentType is used only if the document has no mediaType.
func parseManifest(contentType string, body []byte) (manifest, error) {
	var m manifest
	if len(body) > MaxDocument {
		return m, fmt.Errorf("%w: the manifest has %d bytes; the limit is %d", ErrUnsupported, len(body), MaxDocument)
	}
	var probe struct { // counts entries without allocating them: a two-byte "{}" would become a descriptor of over 100 bytes
		SchemaVersion int64      `json:"schemaVersion"`
		MediaType     string     `json:"mediaType"`
		Manifests     []struct{} `json:"manifests"`
		Layers        []struct{} `json:"layers"`
		FSLayers      []struct{} `json:"fsLayers"`
	}
	if err := json.Unmarshal(body, &probe); err != nil {
		return m, fmt.Errorf("%w: manifest is not JSON: %s", ErrProtocol, clean(err.Error()))
	}
	if n := max(len(probe.Manifests), len(probe.Layers)); n > maxListed {
		return m, fmt.Errorf("%w: the manifest lists %d layers or images; the limit is %d", ErrUnsupported, n, maxListed)
	}
	if probe.SchemaVersion == 1 || probe.FSLayers != nil {
		return m, errSchema1
	}
	m.mediaType = probe.MediaType
	if m.mediaType == "" {
		m.mediaType, _, _ = strings.Cut(contentType, ";")
	}
	switch m.mediaType {
	case MediaTypeIndex, MediaTypeDockerList:
		m.index = true
	case MediaTypeManifest, MediaTypeDocker:
	default:
		if probe.Manifests == nil && probe.Layers == nil {
			return m, fmt.Errorf("%w: a document of type %.100q is not an image manifest", ErrUnsupported, m.mediaType)
		}
		m.index = probe.Manifests != nil
		m.mediaType = MediaTypeManifest
		if m.index {
			m.mediaType = MediaTypeIndex
		}
	}
	// One document must not be a manifest to one reader and an index to another.
	if m.index && probe.Layers != nil || !m.index && probe.Manifests != nil {
		return m, fmt.Errorf("%w: a manifest with both layers and manifests", ErrProtocol)
	}
	var p struct { // the fields of v1.Manifest and v1.IndexManifest
		v1.Manifest
		Manifests []v1.Descriptor `json:"manifests"`
	}
	err := json.Unmarshal(body, &p)
	if err != nil {
		return m, fmt.Errorf("%w: manifest: %s", ErrProtocol, clean(err.Error()))
	}
	m.annotations, m.artifactType = p.Annotations, p.ArtifactType
	if p.Subject != nil {
		if m.subject, err = ztoc.ParseDigest(p.Subject.Digest.String()); err != nil {
			return m, fmt.Errorf("%w: subject: %s", ErrProtocol, clean(err.Error()))
		}
	}
	if m.index {
		m.manifests, err = descriptors(p.Manifests)
	} else if m.config, err = descriptor(p.Config); err == nil {
		m.layers, err = descriptors(p.Layers)
	}
	return m, err
}

func descriptors(in []v1.Descriptor) ([]Descriptor, error) {
	out := make([]Descriptor, len(in))
	for i, d := range in {
		var err error
		if out[i], err = descriptor(d); err != nil {
			return nil, err
		}
	}
	return out, nil
}

func descriptor(d v1.Descriptor) (Descriptor, error) {
	dig, err := ztoc.ParseDigest(d.Digest.String())
	if err != nil {
		return Descriptor{}, fmt.Errorf("%w: descriptor: %s", ErrUnsupported, clean(err.Error()))
	}
	if d.Size < 0 || d.Size > maxBlob {
		return Descriptor{}, fmt.Errorf("%w: descriptor of %s claims %d bytes", ErrProtocol, dig, d.Size)
	}
	out := Descriptor{
		MediaType: string(d.MediaType), Digest: dig, Size: d.Size, Annotations: d.Annotations,
		ArtifactType: d.ArtifactType, URLs: d.URLs,
	}
	if d.Platform != nil {
		out.Platform = platformName(d.Platform.OS, d.Platform.Architecture, d.Platform.Variant)
	}
	return out, nil
}

// parseConfig reads an image's config and checks it against the number of layers.
func parseConfig(body []byte, layers int) (Config, []ztoc.Digest, error) {
	// Decode only the needed fields of v1.ConfigFile. Its history could take a hundred times its encoded size in memory.
	var cf struct {
		Architecture string    `json:"architecture"`
		OS           string    `json:"os"`
		Variant      string    `json:"variant"`
		Config       v1.Config `json:"config"`
		RootFS       v1.RootFS `json:"rootfs"`
	}
	err := json.NewDecoder(bytes.NewReader(body)).Decode(&cf)
	if err != nil {
		return Config{}, nil, fmt.Errorf("%w: config: %s", ErrProtocol, clean(err.Error()))
	}
	c := Config{
		OS: cf.OS, Architecture: cf.Architecture, Variant: cf.Variant,
		Entrypoint: cf.Config.Entrypoint, Cmd: cf.Config.Cmd, Env: cf.Config.Env,
		WorkingDir: cf.Config.WorkingDir, User: cf.Config.User, StopSignal: cf.Config.StopSignal,
		Labels: cf.Config.Labels, Volumes: slices.Sorted(maps.Keys(cf.Config.Volumes)),
	}
	if len(cf.RootFS.DiffIDs) != layers {
		return Config{}, nil, fmt.Errorf("%w: %d layers, but the config lists %d diff IDs", ErrProtocol, layers, len(cf.RootFS.DiffIDs))
	}
	ids := make([]ztoc.Digest, layers)
	for i, h := range cf.RootFS.DiffIDs {
		if ids[i], err = ztoc.ParseDigest(h.String()); err != nil {
			return Config{}, nil, fmt.Errorf("%w: diff ID: %s", ErrUnsupported, clean(err.Error()))
		}
	}
	return c, ids, nil
}

// imageConfig reports whether t is the config media type of a container image. t may also be an artifact type, because
// go-containerregistry copies the config's type into every descriptor that it writes.
func imageConfig(t string) bool {
	return t == "" || t == string(types.OCIConfigJSON) || t == string(types.DockerConfigJSON)
}

// checkImage refuses artifacts that cannot be mounted, and foreign layers.
func (m manifest) checkImage() error {
	if m.isArtifact() {
		if err := m.checkArtifact(); err != nil {
			return err
		}
	}
	if len(m.layers) > MaxLayers {
		return fmt.Errorf("%w: the image has %d layers; the limit is %d", ErrUnsupported, len(m.layers), MaxLayers)
	}
	for i, l := range m.layers {
		if len(l.URLs) > 0 || !types.MediaType(l.MediaType).IsDistributable() {
			return fmt.Errorf("%w: layer %d of %d is a foreign layer (%.100s), kept outside the registry; rebuild the image without it", ErrUnsupported, i+1, len(m.layers), l.MediaType)
		}
	}
	return nil
}
