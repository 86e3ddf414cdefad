package image

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// A Surveyed image is resolved, and of each layer is known what can be known without fetching it. It is what one host of a
// job finds out for all.
type Surveyed struct {
	Image origin.Image
	// Tables are the layers' packed tables, one for each layer that was asked for (Options.Layers); nil where it has to be built.
	Tables [][]byte
	// Reasons say why there is none.
	Reasons []string
	Whole   string // names the layers that have to be fetched before the image can be mounted, and why; empty: none has to
	Profile []byte // start-up profile, encoded; nil: none is known
	Start   string // names the profile in a store (KeptProfile); empty: not all tables are known
	Offline bool   // as Image.Offline
	Bytes   int64  // that came from the origin
}

// Survey does the first half of Open: it resolves the image and looks for views of its layers. It pulls nothing, unless all that is missing are
// the tables of layers below WholeBelow, which indexes leave out: with them the image can be mounted before it is there. Of Options it
// heeds Repo, Store, Platform, Layers, RequireLazy, SpanSize, Tool, NoIndex, Requests, OnFetch and Log.
func Survey(ctx context.Context, opts Options) (*Surveyed, error) {
	o := &opener{Options: opts, surveying: true}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	o.Progress = new(Progress)
	defer o.maps.close()
	s := &Surveyed{}
	var err error
	if s.Offline, err = o.resolve(ctx); err != nil {
		return nil, err
	}
	s.Image = o.img
	o.img = o.img.Lowest(o.Layers)
	o.derived = derivedOrigin{o: o, from: map[ztoc.Digest]origin.Descriptor{}}
	o.chain = o.newChain(&o.derived)
	defer o.closeChains() //nolint:errcheck // nothing is kept open by it
	views, err := o.findViews(ctx)
	if err != nil {
		return nil, err
	}
	s.Whole = fetchedWhole(views)
	if s.Whole != "" && o.RequireLazy {
		return nil, notLazy(o.img.Ref, s.Whole)
	}
	if onlySmallMissing(views) || o.img.File != nil { // resolving a file has cached its layers
		if err := o.pullMissing(ctx, views); err != nil {
			return nil, err
		}
	}
	for i, v := range views {
		var packed []byte
		if v.ztoc != nil && v.ztoc.Blob == o.img.Layers[i].Digest {
			if packed, err = ztoc.Pack(v.ztoc); err != nil {
				packed, v.report.Reason = nil, err.Error()
			}
		}
		s.Tables = append(s.Tables, packed)
		s.Reasons = append(s.Reasons, v.report.Reason)
	}
	if !slices.ContainsFunc(views, func(v *view) bool { return v.ztoc == nil }) { // the name of a profile depends on the views
		s.Start = startKey(o.img, views)
		o.keepIndexProfile(s.Start)
		s.Profile = KeptProfile(o.Store, s.Start)
	}
	s.Bytes = o.documents + o.chain.Stats().OriginBytes
	return s, nil
}

// onlySmallMissing reports whether some layers have a table, and those without are below WholeBelow, and few bytes altogether.
func onlySmallMissing(views []*view) bool {
	if !slices.ContainsFunc(views, func(v *view) bool { return v.ztoc != nil }) {
		return false
	}
	var bytes int64
	for _, v := range views {
		if v.ztoc == nil {
			if v.report.Size >= WholeBelow {
				return false
			}
			bytes += v.report.Size
		}
	}
	return bytes <= maxSurveyed
}

// maxSurveyed bounds what Survey pulls: beyond, the hosts of a job that build tables do it in less time than one alone.
const maxSurveyed = 4 * WholeBelow

// MaxResolved bounds an encoded image, bytes.
const MaxResolved = 4 * origin.MaxDocument

// EncodeImage writes a resolved image so that DecodeImage of another host reads it.
func EncodeImage(img origin.Image) ([]byte, error) {
	b, err := json.Marshal(img)
	if err == nil && len(b) > MaxResolved {
		err = fmt.Errorf("image %s: %w: its manifest, config and indexes take %d bytes, at most %d", img.Ref, origin.ErrUnsupported, len(b), MaxResolved)
	}
	return b, err
}

// DecodeImage reads what EncodeImage wrote, and checks that it is what ref means for a platform, as far as ref says so (origin.Image.Reread).
func DecodeImage(b []byte, ref origin.Reference, platform string) (img origin.Image, err error) {
	if err = json.Unmarshal(b, &img); err == nil {
		img, err = img.Reread(ref, platform)
	}
	if err == nil && len(img.Layers) == 0 {
		err = fmt.Errorf("%w: it has no layers", ztoc.ErrMismatch)
	}
	if err != nil {
		return img, fmt.Errorf("image %s: %w", ref, err)
	}
	return img, nil
}

// Keep has the store know an image that another host has resolved, so that Open finds it there by its digests and asks nobody. What a tag means, that host
// is believed in its own job only.
func Keep(st *store.Store, img origin.Image, platform string) {
	o := &opener{Options: Options{Store: st, Platform: platform, Log: slog.Default()}, img: img}
	o.keepImage(img.Ref.WithDigest(cmp.Or(img.Ref.Digest, img.Digest)))
}

// KeepTable has the store know a layer's table in packed form, after checking that it is one and about that layer. What it says is not checked: unless it is
// believed, it is for one job only (Options.Job), and so is what is made from it.
func KeepTable(st *store.Store, layer origin.Descriptor, packed []byte, job string) error {
	z, err := ztoc.Unpack(packed)
	if err != nil {
		return err
	}
	if z.Blob != layer.Digest || z.BlobSize != layer.Size {
		return fmt.Errorf("%w: a layer index of blob %s of %d bytes", ztoc.ErrIndex, z.Blob, z.BlobSize)
	}
	return st.PutBytes(store.KindZtoc, ztocKey(layer.Digest, job), packed)
}

// LinkTable has the store know the table that is good for one job for another one as well. The name of a table itself stands for a job, too: so what one job was
// given the next one finds, when it is told of a table of that name.
func LinkTable(st *store.Store, layer ztoc.Digest, from, to string) bool {
	return st.Link(store.KindZtoc, ztocKey(layer, from), ztocKey(layer, to)) == nil
}

// ForgetTable drops a layer's table that was for one job.
func ForgetTable(st *store.Store, layer ztoc.Digest, job string) error {
	return st.Delete(store.KindZtoc, ztocKey(layer, job))
}

// KeptTable is the packed table that the store has for a layer, one that is believed or, with a job, one for that; nil: there is none.
func KeptTable(st *store.Store, layer origin.Descriptor, job string) []byte {
	f, err := keptTable(st, layer, job)
	if err != nil {
		return nil
	}
	defer f.Close()
	return readTable(f, layer)
}

func keptTable(st *store.Store, layer origin.Descriptor, job string) (*os.File, error) {
	f, err := st.Get(store.KindZtoc, ztocKey(layer.Digest, ""))
	if err != nil && job != "" {
		f, err = st.Get(store.KindZtoc, ztocKey(layer.Digest, job))
	}
	return f, err
}

// tablesRead are files of tables that TableOf has read. The store replaces files, and never rewrites them.
var tablesRead struct {
	sync.Mutex
	refs map[tableFile]ztoc.BlobRef
}

// A tableFile tells a file from all others of this machine, also from one that has its number later.
type tableFile struct {
	layer      ztoc.BlobRef
	major, min uint32
	ino        uint64
	born       unix.StatxTimestamp
}

const maxTablesRead = 4096

// TableOf names what KeptTable gives, which is megabytes, and reads no file twice.
func TableOf(st *store.Store, layer origin.Descriptor, job string) (ref ztoc.BlobRef, ok bool) {
	f, err := keptTable(st, layer, job)
	if err != nil {
		return ref, false
	}
	defer f.Close()
	var x unix.Statx_t
	known := unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_INO|unix.STATX_BTIME, &x) == nil && x.Mask&unix.STATX_BTIME != 0
	id := tableFile{layer.Ref(), x.Dev_major, x.Dev_minor, x.Ino, x.Btime}
	t := &tablesRead
	if known {
		t.Lock()
		ref, ok = t.refs[id]
		t.Unlock()
	}
	if ok {
		return ref, true
	}
	b := readTable(f, layer)
	if b == nil {
		return ref, false
	}
	ref = ztoc.BlobRef{Digest: ztoc.DigestOf(b), Size: int64(len(b))}
	if known {
		t.Lock()
		defer t.Unlock()
		if t.refs == nil || len(t.refs) >= maxTablesRead {
			t.refs = map[tableFile]ztoc.BlobRef{}
		}
		t.refs[id] = ref
	}
	return ref, true
}

func readTable(f *os.File, layer origin.Descriptor) []byte {
	b, err := io.ReadAll(io.LimitReader(f, maxIndexBlob))
	if err != nil {
		return nil
	}
	if z, err := ztoc.Unpack(b); err != nil || z.Blob != layer.Digest || z.BlobSize != layer.Size {
		return nil
	}
	return b
}

// BuildTable builds a layer's packed table from its bytes in order, and checks their digest (ztoc.ErrMismatch).
// A layer that has no restart points is ErrDerive, possibly before all of it was read: each host makes its own view of it.
// For a squashfs layer, r must also be an io.ReaderAt.
func BuildTable(r io.Reader, layer origin.Descriptor, o Options, cores int) ([]byte, error) {
	opts := (&opener{Options: o}).buildOptions(layer)
	opts.Cores = cores
	blob, _ := r.(io.ReaderAt)
	z, err := buildIndex(layer, r, blob, opts)
	if errors.Is(err, ztoc.ErrNoRestart) {
		return nil, fmt.Errorf("layer %s: %w: %w", layer.Digest, ErrDerive, err)
	}
	if err != nil {
		return nil, fmt.Errorf("layer %s: %w", layer.Digest, err)
	}
	if z.Blob == "" {
		z.Blob = layer.Digest
	}
	return ztoc.Pack(z)
}

// ErrDerive says that a layer has to be re-framed to be mounted, which Derive or Open does.
var ErrDerive = errors.New("the layer has no seek points")
