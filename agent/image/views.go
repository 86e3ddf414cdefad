package image

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// A Mode is how a layer got its view, and so whether it can be mounted before it was pulled.
type Mode string

// The modes of a layer.
const (
	ModeKept    Mode = "kept"    // its ztoc was here from an earlier time
	ModeIndex   Mode = "index"   // a SOCI index beside the image has its ztoc
	ModeTOC     Mode = "toc"     // eStargz or zstd:chunked: it brings its own table
	ModePulled  Mode = "pulled"  // fetched whole; its ztoc was built on the way
	ModeDerived Mode = "derived" // fetched whole and re-framed, for want of restart points
)

// Lazy reports whether a layer in this mode was mounted without being fetched.
func (m Mode) Lazy() bool { return m == ModeKept || m == ModeIndex || m == ModeTOC }

// A LayerReport says how one layer was opened.
type LayerReport struct {
	Digest    ztoc.Digest `json:"digest"`
	Size      int64       `json:"size"` // of the blob, bytes
	MediaType string      `json:"mediaType"`
	Format    string      `json:"format"`
	Mode      Mode        `json:"mode"`
	Reason    string      `json:"reason,omitempty"` // why it is not lazier
	Index     int64       `json:"indexBytes"`       // fetched for its table
	Spans     int         `json:"spans"`
	Inflated  int64       `json:"inflatedBytes"`
}

// A view is a layer that can be mounted: its table, and the blob the table is about.
type view struct {
	ztoc    *ztoc.Ztoc
	report  LayerReport
	content origin.Content
	entries func() ([]ztoc.Entry, error) // of ztoc, decoded once
}

// id names what offsets in v count from and which spans they fall into.
func (v *view) id() string {
	id := fmt.Sprintf("%s %s %s %d", v.report.Digest.Hex(), v.ztoc.Format, v.ztoc.Blob.Hex(), v.ztoc.NumEntries())
	if v.content.Format == ztoc.FormatRaw {
		id += fmt.Sprintf(" %q %o", v.content.Name, v.content.Mode)
	}
	return id
}

// form says what offsets in v count in: the layer's tar archive, or the chunks of a table of its own.
func (v *view) form() string {
	if v.content.Format != 0 {
		return v.content.Format.String()
	}
	if v.ztoc.Format.Chunked() {
		return "chunks"
	}
	return "tar"
}

// blob is what spans of v are fetched from: the layer itself, or the blob derived from it.
func (v *view) blob() ztoc.BlobRef { return ztoc.BlobRef{Digest: v.ztoc.Blob, Size: v.ztoc.BlobSize} }

// WholeBelow is the size under which no index is looked for because of a layer, and a layer that one does not cover is fetched whole: a round trip costs more
// than its bytes.
const WholeBelow = 4 << 20

// findViews gives each layer the cheapest view there is without fetching the layer. Layers without
// one keep a nil ztoc and the reason.
func (o *opener) findViews(ctx context.Context) ([]*view, error) {
	var profile sync.WaitGroup
	defer profile.Wait()
	whole, cancel := context.WithCancel(ctx)
	defer cancel()
	views := make([]*view, len(o.img.Layers))
	g, ctx := errgroup.WithContext(whole)
	g.SetLimit(2 * minPulls)
	index := sync.OnceValues(func() (*foundIndex, string) {
		if o.NoIndex {
			return nil, "index.use is false"
		}
		ix, why := findIndex(ctx, o.Repo, o.img, o.RequireLazy)
		if o.index = ix; ix != nil && ix.profile != nil {
			profile.Go(func() { ix.startup = o.fetchProfile(whole, ix) })
		}
		return ix, why
	})
	for i, l := range o.img.Layers {
		v := &view{content: l.Content, report: LayerReport{Digest: l.Digest, Size: l.Size, MediaType: l.MediaType}}
		views[i] = v
		if z := o.keptZtoc(l); z != nil {
			if z.Blob != l.Digest {
				o.derived.enter(z.Blob, l)
			}
			v.use(z, ModeKept, 0)
		}
	}
	if o.surveying {
		o.usePeerIndexes(ctx, views)
	}
	asked := fetchedWhole(views) != "" // an index has to be looked for
	for i, l := range o.img.Layers {
		v := views[i]
		if v.ztoc != nil || duplicateOf(o.img.Layers, i) >= 0 {
			continue // what is there twice is filled in when its first occurrence is known
		}
		g.Go(func() error {
			z, bytes, mode, reason := o.findView(ctx, l, asked, index)
			if z == nil {
				v.report.Reason = reason
				if l.Size < WholeBelow && ctx.Err() == nil && (!o.surveying || asked && o.coveredBy(index)) {
					// Fetched whole in any case: beside the tables of the others, not after them.
					o.Progress.expect(l.Digest, l.Size)
					return o.pull(ctx, l, v, 1)
				}
				return ctx.Err()
			}
			o.borrow(o.beside())
			v.use(o.keepFound(l.Digest, z), mode, bytes)
			o.decode(v)
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	for _, v := range views {
		if v.report.Mode == ModeIndex {
			o.documents += v.report.Index
		}
	}
	if profile.Wait(); o.index != nil {
		o.documents += o.index.Bytes + int64(len(o.index.startup))
	}
	return views, nil
}

// coveredBy reports whether an index has the tables of all layers but some small ones, and these are few, so that they will be pulled in any case.
func (o *opener) coveredBy(index func() (*foundIndex, string)) bool {
	ix, _ := index()
	if ix == nil {
		return false
	}
	var small int64
	for _, l := range o.img.Layers {
		switch {
		case ix.has(l.Digest):
		case l.Size < WholeBelow:
			small += l.Size
		default:
			return false
		}
	}
	return small <= maxSurveyed
}

func (v *view) use(z *ztoc.Ztoc, mode Mode, indexBytes int64) {
	v.ztoc = z
	v.entries = sync.OnceValues(z.Entries)
	if v.content.Format == ztoc.FormatRaw {
		v.entries = v.rawEntries
	}
	v.report.Mode = mode
	v.report.Index = indexBytes
	v.report.Format = z.Format.String()
	v.report.Spans = z.NumSpans()
	v.report.Inflated = z.InflatedSize
}

// decode decodes the entries of a view that was not here before, so that there is most likely no table kept either
// and they are needed: now, while other layers' tables are on their way. What fails will fail again in openTable. Survey
// leaves the table to who mounts.
func (o *opener) decode(v *view) {
	if !o.surveying && o.budget.ample(v.ztoc, len(o.img.Layers)) {
		_, _ = v.entries()
	}
}

// duplicateOf is the first layer with the same blob as layer i, or -1 if i is the first.
func duplicateOf(layers []origin.Descriptor, i int) int {
	for j := range i {
		if layers[j].Digest == layers[i].Digest && layers[j].Content.Format == layers[i].Content.Format {
			return j
		}
	}
	return -1
}

// findView looks for a table of l that somebody else made; in an index only if one is asked for in any case. The reason says why there is none.
func (o *opener) findView(ctx context.Context, l origin.Descriptor, asked bool, index func() (*foundIndex, string)) (*ztoc.Ztoc, int64, Mode, string) {
	if o.Repo.RangesIgnored() {
		return nil, 0, "", "the registry ignores ranges, so a layer can only be fetched whole"
	}
	z, n, err := o.ownTOC(ctx, l)
	if err == nil {
		return z, n, ModeTOC, ""
	}
	reason := ""
	if !errors.Is(err, errNoTOC) {
		reason = fmt.Sprintf("its own table of contents cannot be used: %v; ", err)
	}
	var ix *foundIndex
	why := ""
	if asked {
		ix, why = index()
	}
	if l.Size < WholeBelow && (ix == nil || !ix.has(l.Digest)) {
		return nil, 0, "", reason + "small layers are fetched whole"
	}
	if ix == nil {
		return nil, 0, "", reason + why
	}
	z, n, err = ix.ztocOf(ctx, o.Repo, l)
	if err == nil && !interprets(z, l) {
		err = errNoEntry
	}
	if err != nil {
		return nil, 0, "", reason + fmt.Sprintf("index %.19s: %v", ix.Digest, err)
	}
	return z, n, ModeIndex, ""
}

// errNoTOC says that a layer does not claim to bring a table of its own.
var errNoTOC = errors.New("no table of contents")

// ownTOC reads the table an eStargz or zstd:chunked layer brings. Only a table whose digest stands in
// the manifest is believed; without it such a layer is gzip or zstd like any other.
func (o *opener) ownTOC(ctx context.Context, l origin.Descriptor) (*ztoc.Ztoc, int64, error) {
	blob := &blobReader{ctx: ctx, chain: o.chain, ref: l.Ref()}
	var z *ztoc.Ztoc
	var err error
	switch digest := l.Annotations[ztoc.EStargzDigestAnnotation]; {
	case l.Content.Format != 0:
		return nil, 0, errNoTOC
	case strings.HasSuffix(l.MediaType, "zstd"):
		z, err = ztoc.ParseZstdChunked(blob, l.Size, l.Annotations)
		if errors.Is(err, ztoc.ErrUnsupported) && blob.n == 0 {
			return nil, 0, errNoTOC
		}
	case digest != "":
		var d ztoc.Digest
		if d, err = ztoc.ParseDigest(digest); err == nil {
			z, err = ztoc.ParseEStargz(blob, l.Size, d)
		}
	default:
		return nil, 0, errNoTOC
	}
	if err != nil {
		return nil, blob.n, err
	}
	z.Blob = l.Digest
	return z, blob.n, nil
}

// A blobReader reads a blob through the chain as an io.ReaderAt.
type blobReader struct {
	ctx   context.Context
	chain chainReader
	ref   ztoc.BlobRef
	n     int64
}

type chainReader interface {
	ReadAt(ctx context.Context, ref ztoc.BlobRef, p []byte, off int64, pri ztoc.Priority) error
}

func (b *blobReader) ReadAt(p []byte, off int64) (int, error) {
	if off < 0 || off+int64(len(p)) > b.ref.Size {
		return 0, io.ErrUnexpectedEOF
	}
	if err := b.chain.ReadAt(b.ctx, b.ref, p, off, ztoc.Demand); err != nil {
		return 0, err
	}
	b.n += int64(len(p))
	return len(p), nil
}

// keptZtoc is the ztoc kept for a layer, mapped, or nil. One that does not decode is dropped: it is
// torn, or written by a version that packs differently.
func (o *opener) keptZtoc(l origin.Descriptor) *ztoc.Ztoc {
	z, err := o.findZtoc(l.Digest)
	if err == nil && !interprets(z, l) {
		z, _, err = o.mapZtoc(alternateKey(l))
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		o.Log.Warn("discarding a cached layer index", "layer", l.Digest, "cause", err)
		return nil
	}
	if z.Blob != l.Digest {
		// A derived view needs its blob: nobody else has it.
		if !o.hasBlob(ztoc.BlobRef{Digest: z.Blob, Size: z.BlobSize}) {
			return nil
		}
	} else if z.BlobSize != l.Size {
		return nil
	}
	return z
}

// beside names the image's repository. A table that was found there, and not built here of the layer's bytes, was made by whoever may push there; no digest
// of the registry covers it. It may give other modes, links and names to files of a layer that other images have too, so it is good for images of that
// repository only.
func (o *opener) beside() string {
	if o.Repo == nil {
		return ""
	}
	return "beside " + o.Repo.Reference().Name()
}

// ztocKey names a layer's table: one that is believed, or one that is good for a job, or beside an image, only.
func ztocKey(layer ztoc.Digest, job string) string {
	if job == "" {
		return layer.Hex()
	}
	return layer.Hex() + "-" + store.Key(job)[:16]
}

// findZtoc is the table kept for a layer: one that is believed, else one that is good for Options.Job, else one found beside the image.
func (o *opener) findZtoc(layer ztoc.Digest) (*ztoc.Ztoc, error) {
	z, _, err := o.mapZtoc(ztocKey(layer, ""))
	if errors.Is(err, fs.ErrNotExist) && o.Job != "" {
		var packed []byte
		if z, packed, err = o.mapZtoc(ztocKey(layer, o.Job)); err == nil {
			o.borrow(string(ztoc.DigestOf(packed)))
		}
	}
	if beside := o.beside(); errors.Is(err, fs.ErrNotExist) && beside != "" {
		if z, _, err = o.mapZtoc(ztocKey(layer, beside)); err == nil {
			o.borrow(beside)
		}
	}
	return z, err
}

// borrow notes that a table is used that is not believed: what is made from it is found only by who uses the same.
func (o *opener) borrow(from string) {
	o.borrowing.Lock()
	defer o.borrowing.Unlock()
	if !strings.Contains(o.borrowed, from) {
		o.borrowed += " " + from
	}
}

func (o *opener) mapZtoc(key string) (*ztoc.Ztoc, []byte, error) {
	f, err := o.Store.Get(store.KindZtoc, key)
	if err != nil {
		return nil, nil, err
	}
	defer f.Close()
	b, err := o.maps.add(f)
	if err != nil {
		return nil, nil, err
	}
	z, err := ztoc.Unpack(b)
	return z, b, err
}

// keepFound is keepZtoc for a table that was found beside the image. Survey's is for a job: it is kept under its own name too, where that looks (LinkTable).
func (o *opener) keepFound(layer ztoc.Digest, z *ztoc.Ztoc) *ztoc.Ztoc {
	key := ztocKey(layer, o.beside())
	if !o.surveying {
		return o.keepZtoc(key, z)
	}
	b, err := ztoc.Pack(z)
	name := ztocKey(layer, string(ztoc.DigestOf(b)))
	if err == nil {
		err = o.Store.PutBytes(store.KindZtoc, name, b)
	}
	if err == nil {
		err = o.Store.Delete(store.KindZtoc, key)
	}
	if err == nil {
		err = o.Store.Link(store.KindZtoc, name, key)
	}
	return o.kept(key, z, err)
}

// keepZtoc packs z into the store, so that no later mount on this host has to look for it, and gives the
// kept one, which costs no private memory. Failing to is not an error: this mount has z.
func (o *opener) keepZtoc(key string, z *ztoc.Ztoc) *ztoc.Ztoc {
	b, err := ztoc.Pack(z)
	if err == nil {
		err = o.Store.PutBytes(store.KindZtoc, key, b)
	}
	return o.kept(key, z, err)
}

// kept is the table that was put under key, unless that failed: then z.
func (o *opener) kept(key string, z *ztoc.Ztoc, err error) *ztoc.Ztoc {
	if err == nil {
		var kept *ztoc.Ztoc
		if kept, _, err = o.mapZtoc(key); err == nil {
			if kept.Format != z.Format { // replaced meanwhile by another interpretation of the blob
				return z
			}
			return kept
		}
	}
	o.notKept("cannot cache a layer index", err, "key", key)
	return z
}

// fetchedWhole names the layers that have to be fetched before the image can be mounted, and why; empty when none has to.
func fetchedWhole(views []*view) string {
	var why []string
	for _, v := range views {
		if v.ztoc == nil && v.report.Size >= WholeBelow {
			why = append(why, fmt.Sprintf("%.19s (%.1f MB): %s", v.report.Digest, float64(v.report.Size)/1e6, v.report.Reason))
		}
	}
	return strings.Join(why, "; ")
}

func notLazy(ref origin.Reference, why string) error {
	return fmt.Errorf("image %s: %w: %s; push an index with `muster index push`, or allow a first pull", ref, ErrNotLazy, why)
}
