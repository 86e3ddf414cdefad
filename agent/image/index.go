package image

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/memlimit"
	"github.com/muster-hpc/muster/ztoc"
)

// What SOCI writes beside an image and this package writes too (see package origin for reading it).
const (
	sociLayerDigest = "com.amazon.soci.image-layer-digest"
	sociLayerType   = "com.amazon.soci.image-layer-mediaType"
	sociSpanSize    = "com.amazon.soci.span-size"
	sociBuildTool   = "com.amazon.soci.build-tool-identifier"
)

// What muster adds to a SOCI index: the same tables in packed form (ztoc.Pack), a fifth of the size,
// and the start-up profile. They are further layers of the index manifest, under types of their own, which
// SOCI passes over.
const (
	packedZtoc   = origin.MediaTypePacked
	startProfile = origin.MediaTypeProfile
	packedLayer  = origin.AnnotationPackedLayer
	packedLayers = origin.AnnotationPackedLayers
)

// maxTogether is how many bytes of tables lie in one blob: most images need one request for all of them then, and none fetches much that it has.
const maxTogether = 4 << 20

// A foundIndex is an index beside an image, with what only muster reads in it.
type foundIndex struct {
	origin.Index
	packed  map[ztoc.Digest]packedTable // by layer
	digests map[ztoc.Digest]packedTable // the file digests, likewise
	profile *origin.Descriptor

	need    indexNeed
	stalled atomic.Pointer[error] // set when a download timed out; no others are tried
}

// An indexNeed says how long an index is worth waiting for.
type indexNeed struct {
	required bool  // the caller cannot do without it, so the usual timeouts apply
	saves    int64 // bytes that have to be downloaded before the start without it
}

// limit returns the context for a lookup or a download.
func (n indexNeed) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if n.required {
		return context.WithCancel(ctx)
	}
	return origin.OptionalFor(ctx, n.saves)
}

// download fetches a blob of the index. Unless the index is required, it gives up when the registry stalls.
func (ix *foundIndex) download(ctx context.Context, repo origin.Repository, d origin.Descriptor, limit int64) ([]byte, error) {
	if d.Size > maxTogether {
		limit = min(limit, memlimit.Available().Bytes/4) // it is decoded and packed in memory
	}
	if ix.need.required {
		return origin.ReadBlob(ctx, repo, d, limit)
	}
	if err := ix.stalled.Load(); err != nil {
		return nil, *err
	}
	ctx, cancel := ix.need.limit(ctx)
	defer cancel()
	b, err := origin.ReadBlob(ctx, repo, d, limit)
	if origin.Unavailable(err) {
		ix.stalled.Store(&err)
	}
	return b, err
}

// A packedTable is where the packed table of a layer lies.
type packedTable struct {
	blob *tables
	at   ztoc.Range // in it
}

// tables is a blob of packed tables. One that has several is fetched once.
type tables struct {
	origin.Descriptor
	several bool
	once    await.Once
	b       []byte
	err     error
}

func (t *tables) read(ctx context.Context, ix *foundIndex, repo origin.Repository) ([]byte, error) {
	if !t.several {
		return ix.download(ctx, repo, t.Descriptor, layerindex.MaxSize)
	}
	t.once.Do(func() { t.b, t.err = ix.download(ctx, repo, t.Descriptor, maxTogether) })
	return t.b, t.err
}

func (t packedTable) read(ctx context.Context, ix *foundIndex, repo origin.Repository) ([]byte, error) {
	b, err := t.blob.read(ctx, ix, repo)
	if err != nil {
		return nil, err
	}
	return b[t.at.Start:t.at.End:t.at.End], nil
}

// enter notes the tables of a blob in byLayer, and any file digests that follow them.
func (ix *foundIndex) enter(byLayer map[ztoc.Digest]packedTable, d origin.Descriptor) {
	t := &tables{Descriptor: d}
	add := func(to map[ztoc.Digest]packedTable, name string, at ztoc.Range) {
		layer, err := ztoc.ParseDigest(name)
		if _, have := to[layer]; err == nil && !have && at.Start >= 0 && at.Start < at.End && at.End <= d.Size {
			to[layer] = packedTable{t, at}
		}
	}
	end := int64(0)
	addList := func(to map[ztoc.Digest]packedTable, list string) (valid bool) {
		for one := range strings.SplitSeq(list, ",") {
			name, size, _ := strings.Cut(one, "=")
			n, err := strconv.ParseInt(size, 10, 64)
			if err != nil || n <= 0 || n > d.Size-end {
				return false
			}
			t.several = true
			add(to, name, ztoc.Range{Start: end, End: end + n})
			end += n
		}
		return true
	}
	add(byLayer, d.Annotations[packedLayer], ztoc.Range{End: d.Size})
	if addList(byLayer, d.Annotations[packedLayers]) {
		addList(ix.digests, d.Annotations[origin.AnnotationFileDigests])
	}
}

// findIndex looks for an index beside img. There being none, or none that can be used, is no error:
// it returns nil and a reason for the report. gaveUp says that the registry was too slow or busy to tell.
func (o Options) findIndex(ctx context.Context, img origin.Image, need indexNeed) (_ *foundIndex, why string, gaveUp bool) {
	// The timeout is for registries: an image on a file system is as slow as its index.
	need.required = need.required || o.Repo.Reference().IsLocal()
	ctx, cancel := need.limit(ctx)
	defer cancel()
	find := origin.FindCoveredIndex
	if o.Trust == TrustAttached {
		find = origin.FindIndex
	}
	x, why, err := find(ctx, o.Repo, img)
	switch {
	case err != nil:
		return nil, fmt.Sprintf("looking for an index: %v", err), origin.GaveUp(ctx)
	case x.Empty():
		return nil, cmp.Or(why, "the image has no index"), origin.GaveUp(ctx)
	}
	ix := withPacked(x)
	ix.need = need
	return ix, "", false
}

// withPacked sorts out what only muster reads. Types it does not know are passed over, and so is a second
// table for one layer.
func withPacked(x origin.Index) *foundIndex {
	ix := &foundIndex{Index: x, packed: map[ztoc.Digest]packedTable{}, digests: map[ztoc.Digest]packedTable{}}
	for _, d := range x.Others {
		switch d.MediaType {
		case startProfile:
			ix.profile = &d
		case packedZtoc:
			ix.enter(ix.packed, d)
		case origin.MediaTypeDigests:
			ix.enter(ix.digests, d)
		}
	}
	return ix
}

// A descriptor is OCI's, as far as an index manifest needs it, in the order in which SOCI writes it.
type descriptor struct {
	MediaType    string            `json:"mediaType"`
	Digest       string            `json:"digest"`
	Size         int64             `json:"size"`
	Annotations  map[string]string `json:"annotations,omitempty"`
	ArtifactType string            `json:"artifactType,omitempty"`
}

// has reports whether there is a table of a layer.
func (ix *foundIndex) has(layer ztoc.Digest) bool {
	_, packed := ix.packed[layer]
	_, soci := ix.Ztocs[layer]
	return packed || soci
}

// ztocOf fetches the table of one layer, the packed form if there is one. The digests of the chain
// manifest → descriptor → blob are checked; that the table is about this layer is checked by its size
// here, and by each span's digest later.
func (ix *foundIndex) ztocOf(ctx context.Context, repo origin.Repository, layer origin.Descriptor) (*ztoc.Ztoc, int64, error) {
	var b []byte
	var err error
	decode := ztoc.DecodeSOCI
	if t, packed := ix.packed[layer.Digest]; packed {
		decode = ztoc.Unpack
		b, err = t.read(ctx, ix, repo)
	} else if d, ok := ix.Ztocs[layer.Digest]; ok {
		b, err = ix.download(ctx, repo, d, layerindex.MaxSize)
	} else {
		return nil, 0, errNoEntry
	}
	if err != nil {
		return nil, 0, err
	}
	z, err := decode(b)
	if err != nil {
		return nil, 0, err
	}
	if z.Blob == "" {
		z.Blob = layer.Digest
	}
	if z.Blob != layer.Digest || z.BlobSize != layer.Size {
		return nil, 0, fmt.Errorf("%w: it describes a blob of %d bytes, the layer has %d", ztoc.ErrIndex, z.BlobSize, layer.Size)
	}
	return z, int64(len(b)), nil
}

// errNoEntry says that an index does not cover a layer: indexes are sparse, SOCI leaves small layers out.
var errNoEntry = errors.New("the index does not cover this layer")
