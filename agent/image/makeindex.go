package image

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// IndexOptions say what goes into an index.
type IndexOptions struct {
	// MinLayer leaves out layers smaller than this many bytes. 0: 4 MiB; but packed tables then leave out none where any layer is that large, so that nothing has to
	// be fetched whole before a mount.
	MinLayer int64
	// SOCISpan is the span size of the tables in SOCI's form, bytes. Each span carries 32 KiB of window there and all of a
	// table is fetched before a mount, so small spans that are right for packed tables (a fiftieth of that)
	// are wrong for SOCI. 0: 4 MiB, SOCI's own default.
	SOCISpan int64
	// PlainSOCI leaves out what only muster reads (packed tables, file digests, profile).
	PlainSOCI bool
}

func (o IndexOptions) withDefaults() IndexOptions {
	if o.MinLayer <= 0 {
		o.MinLayer = WholeBelow
	}
	if o.SOCISpan <= 0 {
		o.SOCISpan = sociSpan
	}
	return o
}

// sociSpanOf returns the span size of a layer's table in SOCI's form, or 0 if it gets none.
func (o IndexOptions) sociSpanOf(l origin.Descriptor) int64 {
	o = o.withDefaults()
	if l.Size < o.MinLayer {
		return 0
	}
	return o.SOCISpan
}

// An Index is a SOCI version 1 index of an image, ready to be pushed. SOCI reads it; muster finds its packed
// tables beside SOCI's and the start-up profile, if one was recorded.
type Index struct {
	Digest   ztoc.Digest  `json:"digest"`
	Subject  ztoc.Digest  `json:"subject"` // the image's manifest
	Layers   []IndexLayer `json:"layers"`
	Profile  int64        `json:"profileBytes"` // 0: none
	Manifest []byte       `json:"-"`
	blobs    map[ztoc.Digest][]byte
	image    origin.Image
	manifest ociManifest // without a generation
}

// An IndexLayer says what an index has of one layer.
type IndexLayer struct {
	Digest ztoc.Digest `json:"digest"`
	Size   int64       `json:"size"`
	SOCI   int64       `json:"sociBytes"`        // of the ztoc in SOCI's form; 0: not in that form
	Packed int64       `json:"packedBytes"`      // of the ztoc in muster's form; 0: none
	Reason string      `json:"reason,omitempty"` // why the layer is not in the index, or not for SOCI

	Digests int64 `json:"fileDigestBytes"` // 0: none
}

// ociManifest is an OCI image manifest with its fields in the order in which SOCI writes them: it
// writes what it has read again and expects the same digest. Hence no artifactType either.
type ociManifest struct {
	SchemaVersion int               `json:"schemaVersion"`
	MediaType     string            `json:"mediaType"`
	Config        descriptor        `json:"config"`
	Layers        []descriptor      `json:"layers"`
	Subject       *descriptor       `json:"subject,omitempty"`
	Annotations   map[string]string `json:"annotations,omitempty"`
}

// emptyConfig is the config blob of every index; its identity is its media type.
const emptyConfig = "{}"

// sociSpan is the span size SOCI's own tool uses.
const sociSpan = 4 << 20

// MakeIndex makes an index of the image. Packed tables are those it was opened with; for SOCI's, layers are read
// once more, unless they were pulled with Options.Index.
func (im *Image) MakeIndex(ctx context.Context, o IndexOptions) (*Index, error) {
	minPacked := o.MinLayer
	if o.MinLayer <= 0 {
		minPacked = WholeBelow
		if !o.PlainSOCI && slices.ContainsFunc(im.Resolved.Layers, func(l origin.Descriptor) bool { return l.Size >= WholeBelow }) {
			minPacked = 0
		}
	}
	o = o.withDefaults()
	x := &Index{Subject: im.Resolved.Digest, blobs: map[ztoc.Digest][]byte{}}
	m := ociManifest{
		SchemaVersion: 2,
		MediaType:     origin.MediaTypeManifest,
		Config:        x.blob(origin.MediaTypeSOCIv1, []byte(emptyConfig), nil),
		Layers:        []descriptor{},
		Subject:       &descriptor{MediaType: im.Resolved.MediaType, Digest: string(im.Resolved.Digest), Size: int64(len(im.Resolved.Manifest))},
		Annotations:   map[string]string{sociBuildTool: im.o.Tool},
	}
	packed, digests := bundle{x: x, mediaType: packedZtoc}, bundle{x: x, mediaType: origin.MediaTypeDigests}
	for i, l := range im.Resolved.Layers {
		il := IndexLayer{Digest: l.Digest, Size: l.Size}
		z, _ := im.config.Layers[i].Ztoc.(*ztoc.Ztoc)
		switch reason := im.whyNotIndexed(i); {
		case l.Size < minPacked && duplicateOf(im.Resolved.Layers, i) < 0:
			il.Reason = "small: fetched whole"
		case reason != "":
			il.Reason = reason
		default:
			var soci []byte
			var err error
			if l.Size >= o.MinLayer {
				soci, err = im.forSOCI(ctx, i, z, o.SOCISpan)
			}
			switch {
			case errors.Is(err, ztoc.ErrUnsupported):
				il.Reason = fmt.Sprintf("not for SOCI: %v", err)
			case err != nil:
				return nil, fmt.Errorf("layer %s: %w", l.Digest, err)
			case soci != nil:
				il.SOCI = int64(len(soci))
				m.Layers = append(m.Layers, x.blob(origin.MediaTypeZtoc, soci, map[string]string{
					sociLayerDigest: string(l.Digest),
					sociLayerType:   l.MediaType,
					sociSpanSize:    strconv.FormatInt(o.SOCISpan, 10),
				}))
			}
			if o.PlainSOCI {
				break
			}
			b, err := im.indexed.Layers[i].Index.Packed()
			if err != nil {
				return nil, fmt.Errorf("layer %s: %w", l.Digest, err)
			}
			il.Packed = int64(len(b))
			packed.add(l.Digest, b)
			if b, err = im.ownDigests(ctx, l); err != nil {
				return nil, err
			}
			il.Digests = int64(len(b))
			digests.add(l.Digest, b)
		}
		x.Layers = append(x.Layers, il)
	}
	packed.absorb(&digests)
	m.Layers = slices.Concat(m.Layers, packed.finish(), digests.finish())
	if !o.PlainSOCI {
		if p := im.keptProfile(); len(p) > 0 {
			m.Layers = append(m.Layers, x.blob(startProfile, p, nil))
			x.Profile = int64(len(p))
		}
	}
	if len(m.Layers) == 0 {
		return nil, fmt.Errorf("image %s: %w: no layer needs an index (%s)", im.Resolved.Ref, ErrNoIndexNeeded, reasons(x.Layers))
	}
	x.image, x.manifest = im.Resolved, m
	if err := x.encode(0); err != nil {
		return nil, err
	}
	return x, nil
}

// whyNotIndexed says why a published index has nothing to say about layer i, or returns "".
func (im *Image) whyNotIndexed(i int) string {
	switch l := im.indexed.Layers[i]; {
	case duplicateOf(im.Resolved.Layers, i) >= 0:
		return "the same blob as a layer below"
	case l.Derived():
		return "it has no seek points"
	case l.Index.Format.Chunked():
		return l.Index.Format.String() + " has its own table of contents"
	}
	return ""
}

// A bundle collects the blobs of one type that an index has per layer. Small ones share a blob.
type bundle struct {
	x         *Index
	mediaType string
	large     []descriptor
	small     []byte
	of        []string // the layers of small, with their sizes
	digestsOf []string // likewise, of the file digests at its end
}

func (b *bundle) add(layer ztoc.Digest, content []byte) {
	switch {
	case len(content) == 0:
	case len(b.small)+len(content) <= maxTogether:
		b.small = append(b.small, content...)
		b.of = append(b.of, fmt.Sprintf("%s=%d", layer, len(content)))
	default:
		b.large = append(b.large, b.x.blob(b.mediaType, content, map[string]string{packedLayer: string(layer)}))
	}
}

// absorb appends the small file digests to the small indexes if they fit, so that one request fetches both.
func (b *bundle) absorb(digests *bundle) {
	if len(b.of) > 0 && len(b.small)+len(digests.small) <= maxTogether {
		b.small, b.digestsOf = append(b.small, digests.small...), digests.of
		digests.small, digests.of = nil, nil
	}
}

func (b *bundle) finish() []descriptor {
	if len(b.of) == 0 {
		return b.large
	}
	annotations := map[string]string{packedLayers: strings.Join(b.of, ",")}
	if len(b.digestsOf) > 0 {
		annotations[origin.AnnotationFileDigests] = strings.Join(b.digestsOf, ",")
	}
	return append(b.large, b.x.blob(b.mediaType, b.small, annotations))
}

// encode sets Manifest and Digest.
func (x *Index) encode(generation int) (err error) {
	m := x.manifest
	if generation > 0 {
		m.Annotations = maps.Clone(m.Annotations)
		m.Annotations[origin.AnnotationGeneration] = strconv.Itoa(generation)
	}
	x.Manifest, err = json.Marshal(m)
	x.Digest = ztoc.DigestOf(x.Manifest)
	return err
}

// supersede makes x newer than the image's other indexes. It uses a counter instead of the time, so that pushing the
// same content again changes nothing.
func (x *Index) supersede(ctx context.Context, repo origin.Repository) error {
	found, _, err := origin.ListIndexes(ctx, repo, x.image)
	if err != nil {
		return err
	}
	newest := 0
	for _, f := range found {
		newest = max(newest, f.Generation)
	}
	if err := x.encode(newest); err != nil {
		return err
	}
	if slices.ContainsFunc(found, func(f origin.Found) bool { return f.Version == 1 && f.Generation == newest && f.Digest != x.Digest }) {
		return x.encode(newest + 1)
	}
	return nil
}

// ErrNoIndexNeeded says that an index of the image would be empty.
var ErrNoIndexNeeded = errors.New("nothing to index")

// forSOCI is the table of layer i in SOCI's form. ErrUnsupported: that form cannot say what the layer is.
func (im *Image) forSOCI(ctx context.Context, i int, z *ztoc.Ztoc, span int64) ([]byte, error) {
	if z.SpanSize == span || z.Format != ztoc.FormatGzip {
		return ztoc.EncodeSOCI(z)
	}
	if built := im.soci[i]; built != nil && built.SpanSize == span {
		return ztoc.EncodeSOCI(built)
	}
	l := im.Resolved.Layers[i]
	b := im.o.soleBuilder(l)
	b.SpanSize = span
	b.NoDigests = layerindex.In(im.o.Store).HasDigests(l.Digest, layerindex.Trusted)
	z, err := b.Index(ctx, l, im.blobs.source(ctx, l))
	if err != nil {
		return nil, err
	}
	return ztoc.EncodeSOCI(z)
}

func (x *Index) blob(mediaType string, b []byte, annotations map[string]string) descriptor {
	d := ztoc.DigestOf(b)
	x.blobs[d] = b
	return descriptor{MediaType: mediaType, Digest: string(d), Size: int64(len(b)), Annotations: annotations}
}

// Push uploads the index beside the image: its blobs, then its manifest, entered as a referrer of the
// image (by the registry, or in the fallback tag where it cannot). If the image has other indexes, Manifest and Digest
// change to mark this one as the newest.
func (x *Index) Push(ctx context.Context, repo origin.Repository) error {
	if x.image.Digest != "" { // made by MakeIndex
		if err := x.supersede(ctx, repo); err != nil {
			return err
		}
	}
	for d, b := range x.blobs {
		err := repo.PushBlob(ctx, ztoc.BlobRef{Digest: d, Size: int64(len(b))}, func() (io.ReadCloser, error) {
			return io.NopCloser(bytes.NewReader(b)), nil
		})
		if err != nil {
			return err
		}
	}
	_, err := repo.PushManifest(ctx, origin.MediaTypeManifest, x.Manifest, "")
	return err
}

// A ListedIndex is an index found beside an image.
type ListedIndex struct {
	Digest ztoc.Digest `json:"digest"`
	// Version is "v1" for a SOCI index that is an OCI referrer, "v2" for a SOCI index that the image's manifest names, or "location" for an
	// index that is stored in Location.
	Version string `json:"version"`
	Layers  int    `json:"layers"` // with a ztoc in either form
	Packed  int    `json:"packed"` // of them in muster's form
	Bytes   int64  `json:"bytes"`  // what muster would fetch
	Profile bool   `json:"profile"`
	Reason  string `json:"reason,omitempty"` // why it cannot be used

	// Covers is the bytes of the table that muster would fetch, by layer.
	Covers map[ztoc.Digest]int64 `json:"covers,omitempty"`
	// FileDigests says that unchanged files can be read from the image's other versions.
	FileDigests bool `json:"fileDigests"`
	// Location is the directory or repository that stores the index. It is empty if the index is attached to the image.
	Location string `json:"location,omitempty"`
}

// ListAttached returns the indexes that are attached to an image. None is no error; why then says what the registry answered.
func ListAttached(ctx context.Context, repo origin.Repository, img origin.Image) (list []ListedIndex, why string, err error) {
	found, why, err := origin.ListIndexes(ctx, repo, img)
	for _, f := range found {
		l := ListedIndex{Digest: f.Digest, Version: fmt.Sprintf("v%d", f.Version), Reason: f.Reason}
		l.fill(withPacked(f.Index))
		list = append(list, l)
	}
	return list, cmp.Or(why, "the image has no index"), err
}

func (l *ListedIndex) fill(ix *foundIndex) {
	l.Covers = map[ztoc.Digest]int64{}
	for layer, d := range ix.Ztocs {
		l.Covers[layer] = d.Size
	}
	for layer, t := range ix.packed { // taken where there are both
		l.Covers[layer] = t.at.Len()
	}
	l.Layers, l.Packed = len(l.Covers), len(ix.packed)
	for _, n := range l.Covers {
		l.Bytes += n
	}
	for _, t := range ix.digests {
		l.FileDigests, l.Bytes = true, l.Bytes+t.at.Len()
	}
	if ix.profile != nil {
		l.Profile = true
		l.Bytes += ix.profile.Size
	}
}

func reasons(layers []IndexLayer) string {
	if len(layers) == 0 {
		return "it has no layers"
	}
	return layers[0].Reason
}
