package image

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// ErrNotLazy says that Options.RequireLazy was given and a layer would have to be fetched whole.
var ErrNotLazy = errors.New("the image cannot be mounted before it is fetched")

// Options say which image is opened and with what means.
type Options struct {
	Repo         origin.Repository
	Store        *store.Store
	Platform     string            // "os/arch[/variant]", "" for this machine's
	Layers       int               // open only so many layers, from the bottom; 0: all
	Presentation tree.Presentation // how ids look through the mount
	// Command is what will be run, for the guess of what it touches first. Nil: the image's own.
	Command []string
	// AnyCommand says that others than the image's own may be run in the mount, by processes that are seen from here.
	AnyCommand bool
	// SpanSize is how many inflated bytes lie between restart points of tables built here. Small ones
	// make demand reads cheap and tables large. 0: ztoc.DefaultSpanSize.
	SpanSize int64
	// RequireLazy refuses an image (ErrNotLazy) of which a layer of 4 MiB or more would be fetched whole.
	RequireLazy bool
	// Squashfs has the mount show one file, SquashfsName, instead of the image's tree: the image as a squashfs.
	Squashfs bool
	// RuntimeFiles adds the files from which Apptainer, Charliecloud and enroot read the image's configuration.
	RuntimeFiles bool
	// NoIndex passes over indexes beside the image, as if there were none.
	NoIndex bool
	// Table is the table file of a mount that is alive, for the successor of its server: it is used as it is, and
	// never built again. Nil: as usual.
	Table    *os.File
	Tool     string            // what tables built here say they were built by
	Progress *Progress         // may be nil
	Requests int               // to the origin at once; 0: the chain's default
	OnFetch  func(fetch.Event) // told of each request to the origin; may be nil
	// AskAlways asks the origin also where the store knows what a digest names: only the origin can say whether its credentials may have it.
	AskAlways bool
	// UsableOffline reports whether the caller would accept a cached image without the registry's confirmation. If not,
	// a slow registry gets the full timeout. Nil: it would.
	UsableOffline func(origin.Image) bool
	// LastDigest is the manifest that the caller last got for the reference. If that image is cached, it takes the place
	// of the store's own record of the tag. May be empty.
	LastDigest ztoc.Digest
	// Unclaimed leaves it to Repo to keep the processes of this host from fetching the same twice: it is the agent, which claims what it
	// fetches itself.
	Unclaimed bool
	// Alone says that no other host brings parts of the image for this one: then a request may bring more than was asked for.
	Alone bool
	// Job names a job whose tables (KeepTable) are used where the store has none that is believed.
	Job string
	// PeerIndexes returns the packed index, or nil, of each layer that has none in the store. Only Survey calls it, before
	// it looks in the registry. May be nil.
	PeerIndexes func(context.Context, origin.Image, []origin.Descriptor) [][]byte
	// Temporary, Patience and PatientPrefetch are fetch.Options'.
	Temporary       func(error) bool
	Patience        time.Duration
	PatientPrefetch bool
	Log             *slog.Logger
}

// An Image is an opened image: everything a mount needs. Close it after the mount has ended.
type Image struct {
	Resolved origin.Image
	Layers   []LayerReport
	Offline  bool // the origin could not be asked; the manifest is the one kept from an earlier time
	Tree     tree.Totals
	Notes    []string // entries that are not in the tree, and why

	o        *opener
	table    *tree.Table // the image's tree; in a successor what is served
	served   *tree.Table // what the mount shows: the same, or the table of a squashfs file
	file     *os.File    // that served lies in; nil when it lies in memory
	config   lazyfs.Config
	start    string
	startKey string
	reserved *store.Reservation // nil if the image does not fit
}

// opener is Open under way.
type opener struct {
	Options
	img     origin.Image
	chain   *fetch.Chain
	derived derivedOrigin
	maps    mappings
	budget  entryBudget
	// documents is the bytes of manifests, indexes and their tables that came from the origin. Open adds to it
	// from one goroutine at a time.
	documents int64
	index     *foundIndex // set by findViews when an index was needed and found
	surveying bool        // nothing is pulled

	borrowing sync.Mutex
	borrowed  string // what tables are used that are not believed; set before views are opened
}

// Open opens an image; see the package comment. It may pull whole layers, and ends with ctx.
func Open(ctx context.Context, opts Options) (_ *Image, err error) {
	o := &opener{Options: opts}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	if o.Progress == nil {
		o.Progress = new(Progress)
	}
	im := &Image{o: o}
	defer func() {
		if err != nil {
			im.Close()
		}
	}()
	o.Progress.phase("resolve")
	if im.Offline, err = o.resolve(ctx); err != nil {
		return nil, err
	}
	o.img = o.img.Lowest(o.Layers)
	im.Resolved = o.img
	o.derived = derivedOrigin{o: o, from: map[ztoc.Digest]origin.Descriptor{}}
	o.chain = o.newChain(&o.derived)
	o.Progress.watch(o.chain)

	o.Progress.phase("index")
	views, err := o.findViews(ctx)
	if err != nil {
		return nil, err
	}
	if o.RequireLazy {
		if why := fetchedWhole(views); why != "" {
			return nil, notLazy(o.img.Ref, why)
		}
	}
	o.Progress.phase("pull")
	if err := o.pullMissing(ctx, views); err != nil {
		return nil, err
	}
	o.Progress.phase("table")
	err = im.openTable(views)
	if errors.Is(err, tree.ErrEntries) || errors.Is(err, ztoc.ErrInvalid) {
		// A table somebody else made has entries that cannot be true. Ours will not.
		o.Log.Warn("ignoring the indexes that were found", "image", o.img.Ref, "cause", err)
		if err = o.pullAgain(ctx, views, err); err == nil {
			err = im.openTable(views)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("image %s: %w", o.img.Ref, err)
	}
	im.startKey = startKey(o.img, views)
	o.keepIndexProfile(im.startKey)
	o.index = nil // it may hold megabytes of tables, which are in the store now
	im.reserve(views)
	im.record(views)
	im.configure(views)
	o.Progress.phase("ready")
	return im, nil
}

// newChain makes a chain store → from.
func (o *opener) newChain(from fetch.Origin) *fetch.Chain {
	unit, maxUnit := int64(store.BlockSize), int64(0) // others bring what lies around, and whoever waits would wait for that too
	if o.Alone {
		unit, maxUnit = 0, 4*ztoc.PieceSize
	}
	var window int64
	if o.Alone && !o.Unclaimed { // an agent hides the latency for its mounts
		window = min(maxWindow, o.Store.Quota()/int64(4*parallelPulls()))
	}
	return fetch.New(fetch.Options{
		Store: fetch.StoreFunc(func(ref ztoc.BlobRef) (fetch.Blob, error) {
			b, err := o.Store.Blob(ref)
			if err == nil && o.Unclaimed {
				return unclaimed{b}, nil
			}
			return b, err
		}),
		Origin:    from,
		Requests:  o.Requests,
		Unit:      unit,
		MaxUnit:   maxUnit,
		Window:    window,
		Temporary: o.Temporary,
		Patience:  o.Patience,
		OnEvent:   o.OnFetch,

		PatientPrefetch: o.PatientPrefetch,
	})
}

// closeChains ends what is being fetched.
func (o *opener) closeChains() error {
	if o.chain == nil {
		return nil
	}
	return errors.Join(o.chain.Close(), o.derived.Close())
}

// An unclaimed blob is one that no fetch.Claimer can be seen in.
type unclaimed struct{ fetch.Blob }

// openTable opens the table of what the mount shows.
func (im *Image) openTable(views []*view) (err error) {
	if im.o.Table != nil {
		im.served, err = im.mapTable(im.o.Table)
		im.table, im.file = im.served, im.o.Table
		return err
	}
	key := im.o.scoped(tableKeyWith(views, im.o.extraFiles()))
	im.table, im.file, err = im.keptTable(key, func(w io.Writer) error { return im.buildTable(w, views) })
	im.served = im.table
	if err == nil && im.o.Squashfs {
		err = im.openSquashfs(views)
	}
	return err
}

// buildTable merges the layers.
func (im *Image) buildTable(w io.Writer, views []*view) error {
	if err := im.o.budget.admit(views); err != nil {
		return err
	}
	layers := make([]tree.Layer, len(views))
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i, v := range views {
		g.Go(func() error { // what was kept is decoded only now
			entries, err := v.entries()
			if err != nil {
				return fmt.Errorf("layer %s: %w", v.report.Digest, err)
			}
			layers[i] = tree.Layer{
				LayerRef: tree.LayerRef{Blob: v.blob(), Ztoc: v.report.Digest.Hex(), Size: v.ztoc.InflatedSize},
				Entries:  entries,
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	stats, err := tree.BuildWithExtra(w, layers, im.o.extraFiles(), tree.Options{})
	im.Notes = nil
	for _, n := range stats.Notes {
		im.Notes = append(im.Notes, fmt.Sprintf("layer %d, %q: %s", n.Layer, n.Name, n.Reason))
	}
	return err
}

// keptTable is the table that the store has under key, or the one that build writes, and the file that it lies in: nil when there was no
// room for it.
func (im *Image) keptTable(key string, build func(io.Writer) error) (*tree.Table, *os.File, error) {
	if f, err := im.o.Store.Get(store.KindTable, key); err == nil {
		t, err := im.mapTable(f)
		if err == nil {
			return t, f, nil
		}
		_ = f.Close()
		im.o.Log.Warn("rebuilding the file system metadata", "cause", err)
	}
	var f *os.File
	err := im.o.Store.Put(store.KindTable, key, build)
	if err == nil {
		f, err = im.o.Store.Get(store.KindTable, key)
	}
	if err == nil {
		t, err := im.mapTable(f)
		if err != nil {
			_ = f.Close()
			return nil, nil, err
		}
		return t, f, nil
	}
	if !errors.Is(err, store.ErrNoSpace) && !errors.Is(err, fs.ErrNotExist) { // evicted at once, or the cache was deleted
		return nil, nil, err
	}
	// The mount works from memory; only the next one has to build again.
	var buf memory
	if err := build(&buf); err != nil {
		return nil, nil, err
	}
	t, err := tree.Open(buf)
	return t, nil, err
}

// mapTable opens the table that f holds.
func (im *Image) mapTable(f *os.File) (*tree.Table, error) {
	b, err := im.o.maps.add(f)
	if err != nil {
		return nil, err
	}
	return tree.Open(b)
}

// scoped is the key of what is made from tables. What borrowed ones have gone into, nobody finds who does not use the same.
func (o *opener) scoped(key string) string {
	if o.borrowed == "" {
		return key
	}
	return store.Key(key + " borrowed" + o.borrowed)
}

// tableKey names a table by everything it depends on: which spans the offsets in it count from.
func tableKey(views []*view) string {
	s := "table 1"
	for _, v := range views {
		s += " " + v.id()
	}
	return store.Key(s)
}

// reserve protects the image's cached data from eviction. An image that does not fit into the cache can still be read.
func (im *Image) reserve(views []*view) {
	var blobs []ztoc.BlobRef
	for _, v := range views {
		blobs = append(blobs, v.blob())
	}
	var err error
	if im.reserved, err = im.o.Store.Reserve(blobs); err != nil {
		im.o.Log.Debug("the image's cached data may be evicted while it is mounted", "cause", err)
	}
}

// record tells the store what belongs to the image, for cache ls, gc and rm.
func (im *Image) record(views []*view) {
	key := im.Resolved.Digest.Hex()
	if im.o.Layers > 0 { // not the image, but what others have in common with it
		key = store.Key(fmt.Sprintf("%s lowest %d", key, im.o.Layers))
	}
	rec := store.Image{
		Key:       key,
		Reference: im.Resolved.Ref.String(),
		Files: []store.File{
			{Kind: store.KindProfile, Key: im.startKey},
			{Kind: store.KindWarm, Key: im.o.scoped(im.startKey)},
		},
	}
	for _, ref := range im.o.aliases(im.Resolved.Ref) {
		rec.Files = append(rec.Files, store.File{Kind: store.KindRef, Key: im.o.refKey(ref)})
	}
	for i, v := range views {
		rec.Blobs = append(rec.Blobs, im.Resolved.Layers[i].Ref())
		if v.blob().Digest != v.report.Digest {
			rec.Blobs = append(rec.Blobs, v.blob())
		}
		rec.Files = append(rec.Files, store.File{Kind: store.KindZtoc, Key: v.report.Digest.Hex()})
		for _, of := range []string{im.o.Job, im.o.beside()} {
			if im.o.borrowed != "" && of != "" {
				rec.Files = append(rec.Files, store.File{Kind: store.KindZtoc, Key: ztocKey(v.report.Digest, of)})
			}
		}
		im.Layers = append(im.Layers, v.report)
	}
	for _, key := range tableKeys(im.Resolved, views) {
		rec.Files = append(rec.Files, store.File{Kind: store.KindTable, Key: im.o.scoped(key)})
	}
	if im.o.Squashfs {
		rec.Files = append(rec.Files, store.File{Kind: store.KindTable, Key: im.squashfsKey(views)})
	}
	if err := im.o.Store.PutImage(rec); err != nil {
		im.o.Log.Debug("cannot record the image in the cache", "cause", err)
	}
}

// configure fills the lazyfs configuration.
func (im *Image) configure(views []*view) {
	im.Tree = im.table.Totals()
	im.config = lazyfs.Config{
		Table:        im.served,
		Blobs:        im.o.chain,
		Presentation: im.o.Presentation,
		Log:          im.o.Log,
		OnProfile:    im.keepProfile,
		DropWarm:     im.dropWarm,
		KeepWarm: func(write func(io.Writer) error) (*os.File, error) {
			key := im.o.scoped(im.startKey)
			if err := im.o.Store.Put(store.KindWarm, key, write); errors.Is(err, store.ErrNoSpace) {
				return nil, nil // the store has said so
			} else if err != nil {
				return nil, err
			}
			return im.o.Store.Get(store.KindWarm, key)
		},
	}
	im.config.Backing = newBacking(im.o, views)
	for _, v := range views {
		im.config.Layers = append(im.config.Layers, lazyfs.Layer{Ref: v.blob(), Ztoc: v.ztoc})
	}
	im.configureGenerated()
	if im.o.Squashfs {
		im.configureSquashfs()
	}
	im.start = im.loadProfile()
}

// Config is what a lazyfs.Server needs to serve the image. Each call gives the same means: one server
// at a time.
func (im *Image) Config() lazyfs.Config { return im.config }

// Table is the image's tree.
func (im *Image) Table() *tree.Table { return im.table }

// TableFile is the file that the table lies in, nil when it lies in memory. It stays open until Close.
func (im *Image) TableFile() *os.File { return im.file }

// Start says what the mount fetches ahead by: "warm", "profile", "guess" or "nothing".
func (im *Image) Start() string { return im.start }

// Fetched is what the image has cost so far.
func (im *Image) Fetched() fetch.Stats {
	if im.o.chain == nil {
		return fetch.Stats{}
	}
	return im.o.chain.Stats()
}

// Close ends what is still being fetched and releases the mappings. No server may use the image any
// more.
func (im *Image) Close() error {
	err := im.o.closeChains()
	if im.config.Warm != nil {
		im.config.Warm.Close()
	}
	im.o.maps.close()
	im.reserved.Release()
	if im.file != nil {
		_ = im.file.Close()
	}
	return err
}

// A Summary is an opened image in numbers, for --json and reports.
type Summary struct {
	Image    string        `json:"image"`
	Digest   ztoc.Digest   `json:"digest"`
	Platform string        `json:"platform"`
	Offline  bool          `json:"offline"`
	Start    string        `json:"start"`
	Layers   []LayerReport `json:"layers"`
	Inodes   int64         `json:"inodes"`
	Notes    []string      `json:"notes,omitempty"`
	Took     []Phase       `json:"phases"`
	Fetched  fetch.Stats   `json:"fetched"`
	// Bytes is everything that came from the origin: manifests, indexes and ranges of layers.
	Bytes int64 `json:"origin_bytes"`
}

// Summary says how the image was opened and what it cost up to now.
func (im *Image) Summary() Summary {
	fetched := im.Fetched()
	return Summary{
		Image: im.Resolved.Ref.String(), Digest: im.Resolved.Digest, Platform: im.Resolved.Platform,
		Offline: im.Offline, Start: im.start, Layers: im.Layers, Inodes: im.Tree.Inodes, Notes: im.Notes,
		Took: im.o.Progress.Phases(), Fetched: fetched,
		Bytes: im.o.originBytes(fetched.OriginBytes),
	}
}

// memory is a growing byte slice that can be written to.
type memory []byte

func (m *memory) Write(p []byte) (int, error) {
	*m = append(*m, p...)
	return len(p), nil
}

// A Phase is a step of opening an image and how long it took.
type Phase struct {
	Name string        `json:"name"`
	Took time.Duration `json:"took"`
}
