package image

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/startup"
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
	// RequireRoom refuses an image (store.ErrNoSpace) that the cache cannot hold whole.
	RequireRoom bool
	// Squashfs has the mount show one file, SquashfsName, instead of the image's tree: the image as a squashfs.
	Squashfs bool
	// RuntimeFiles adds the files from which Apptainer, Charliecloud and enroot read the image's configuration.
	RuntimeFiles bool
	// Apptainer adds what Apptainer adds when it converts an image to a SIF. It overrides RuntimeFiles.
	Apptainer bool
	// NoIndex passes over indexes beside the image, as if there were none.
	NoIndex bool
	Trust   IndexTrust
	// IndexLocation is where to look for indexes and a startup profile if they are not attached to the image. May be nil. If the value
	// has a method Locations() []origin.IndexLocation, the returned locations are searched instead, in order.
	IndexLocation origin.IndexLocation
	// Verified is for writing the image to a file. Only layers whose digest has been verified are read, so all are fetched
	// whole, no attached index is used even if it is cached, and no files come from earlier versions.
	Verified bool
	// ForIndex is for MakeIndex and PushToLocation.
	ForIndex bool
	// Index announces a call of MakeIndex with these options, which then need not decompress the pulled layers again. May be nil.
	Index *IndexOptions
	// Export is for WriteSquashfs, together with Verified. Files are then compressed while their layers arrive.
	Export bool
	// NoFileDigests saves hashing the files of pulled layers, where no later version of the image will find them in the cache.
	NoFileDigests bool
	// Table is the table file of a mount that is alive, for the successor of its server: it is used as it is, and
	// never built again. Nil: as usual.
	Table    *os.File
	Tool     string            // what tables built here say they were built by
	Progress *Progress         // may be nil
	Requests int               // to the origin at once; 0: as many as fill the link
	OnFetch  func(fetch.Event) // told of each request to the origin; may be nil
	// OnReadWait receives the time that programs have waited for data; see lazyfs.Config.OnReadWait.
	OnReadWait func(added time.Duration)
	// Version is the digest to use for a tag, instead of asking the registry what it means now. May be empty.
	Version ztoc.Digest
	// Access says whether the registry must allow a cached image that is named by its digest or by Version.
	Access AccessCheck
	// Contact records whether the registry can be reached. May be the zero value.
	Contact outage.Contact
	// LastDigest is the version that the tag probably still has. If that image is cached, one HEAD request confirms it. May be empty.
	LastDigest ztoc.Digest
	// Unclaimed leaves it to Repo to keep the processes of this host from fetching the same twice: it is the agent, which claims what it
	// fetches itself.
	Unclaimed bool
	// Uncached keeps a directory's layers out of Store, because their source is another cache on this node.
	Uncached bool
	// Alone says that no other host brings parts of the image for this one: then a request may bring more than was asked for.
	Alone bool
	// ShortReadAhead fetches little more than programs read. It is for a file that is shared to relieve its file system.
	ShortReadAhead bool
	// Job names a job whose layer indexes are used where the store has no trusted one.
	Job string
	// PeerIndexes returns the packed index, or nil, of each layer that has none in the store. Only Survey calls it, before
	// it looks in the registry. May be nil.
	PeerIndexes func(context.Context, origin.Image, []origin.Descriptor) [][]byte
	// OnResolved may reject the image before any index or layer is fetched. May be nil.
	OnResolved func(origin.Image) error
	// Compare says that the image is surveyed only to compare its files with another's: nothing is pulled, and file digests
	// are looked for even if the layer's index is cached.
	Compare bool
	// Temporary, Patience and PatientPrefetch are fetch.Options'.
	Temporary       func(error) bool
	Patience        time.Duration
	PatientPrefetch bool
	Log             *slog.Logger

	offline bool // see Image.Offline
}

func (o Options) withDefaults() Options {
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	o.Progress = cmp.Or(o.Progress, new(Progress))
	return o
}

// notCached logs that something did not get into the cache. A full cache has logged a warning of its own, and a deleted one needs none.
func (o Options) notCached(what string, err error, more ...any) {
	level := slog.LevelWarn
	if errors.Is(err, store.ErrNoSpace) || errors.Is(err, fs.ErrNotExist) {
		level = slog.LevelDebug
	}
	o.Log.Log(context.Background(), level, what, append(more, "cause", err)...)
}

// An Image is an opened image: everything a mount needs. Close it after the mount has ended.
type Image struct {
	Resolved   origin.Image
	Layers     []LayerReport
	Offline    bool // the manifest comes from the cache, because of Options.Version or a failed AccessIfAvailable
	Tree       tree.Totals
	Notes      []string // explains which entries were left out of the root file system, and why
	RawFiles   []RawFile
	ResolvedAt time.Time // when Open obtained the manifest and the configuration
	// Fallback is a sentence for the user if opening took a slower way than usual. It has the cause and the remedy.
	Fallback string

	o        Options
	indexed  rootfs.Image
	loader   *layerindex.Loader // has the indexes mapped
	tree     *rootfs.Tree
	blobs    *blobs
	donors   donors
	spool    *spool       // may be nil
	soci     []*ztoc.Ztoc // see finder
	file     *imageFile   // nil unless the image is one
	fetched  int64        // bytes of manifests and attached indexes
	config   lazyfs.Config
	start    string
	startKey string
	attached bool                    // see finder.usedAttached
	hinted   bool                    // the profile is only a publisher's list, which may omit much
	recorded published.ProfileMerger // updates the cached startup profile with this mount's reads
	reserved *store.Reservation      // the image's space in the cache; nil if the image does not fit

	skipsWarm   atomic.Bool             // the disk has no room for a warm file, or another mount writes it
	writtenWarm atomic.Pointer[os.File] // the cached warm file, if this mount has written it
	downloads   downloads
	originals   io.Closer // the open files of the directory that the image was copied from; may be nil
}

// Open opens an image; see the package comment. It may pull whole layers, and ends with ctx.
func Open(ctx context.Context, opts Options) (*Image, error) {
	o := opts.withDefaults()
	file := o.cacheFile()
	o.Progress.phase("resolve")
	r, err := o.resolve(ctx)
	if err != nil {
		file.close()
		return nil, err
	}
	file.resolved(r.Image)
	o.offline = r.offline
	resolvedAt := time.Now()
	im, err := OpenResolved(ctx, r.Image, o.Repo, o)
	if err != nil {
		file.close()
		return nil, err
	}
	im.Offline, im.ResolvedAt, im.file = r.offline, resolvedAt, file
	im.fetched += r.fetched
	return im, nil
}

// OpenResolved is Open for an image that has been resolved already. It reads the layers from upstream. Options.Repo is
// only asked for an attached index, and may be nil.
func OpenResolved(ctx context.Context, img origin.Image, upstream fetch.Origin, opts Options) (*Image, error) {
	o := opts.withDefaults()
	o.Trust = o.Trust.For(img.Ref)
	room, err := o.requireRoom(img)
	if err != nil {
		return nil, err
	}
	defer room.Release()
	im := &Image{Resolved: img.Lowest(o.Layers), o: o, loader: layerindex.In(o.Store).Loader(), blobs: newBlobs(o, upstream)}
	if !o.Uncached {
		im.RawFiles = PrepareRawFiles(o.Store, im.Resolved, o.Log)
	}
	o.Progress.watch(im.blobs.chain)
	o.Progress.phase("index")
	f := newFinder(o, im.Resolved, im.blobs, im.loader)
	im.spool = o.newSpool(im.Resolved)
	f.spool = im.spool
	err = f.findAll(ctx)
	if err == nil {
		o.Progress.phase("table")
		im.tree, err = f.assemble(ctx)
	}
	if err != nil {
		_ = im.Close()
		return nil, err
	}
	f.cacheProfile()
	f.carryProfile()
	im.hinted = f.adoptHints()
	im.donors = f.openDonors(f.findPlan(ctx))
	if plan := im.donors.plan; plan != nil {
		f.img.Reuse = plan.Scope()
	}
	im.indexed, im.Layers, im.fetched, im.startKey = f.img, f.reports, f.fetched, f.img.StartKey()
	im.soci, im.attached, im.Fallback = f.soci, f.usedAttached, f.fallback
	for i, l := range im.indexed.Layers {
		if im.donors.plan.Layer(l.Ref()) != nil {
			im.blobs.chain.Scattered(l.Ref())
			im.Layers[i].Reused = l.Size - reuse.Part{Ranges: im.donors.missing(l.Index.Ztoc)}.Bytes()
		}
	}
	im.Tree, im.Notes = im.tree.Root.Totals(), im.tree.Notes
	if !o.Uncached && !img.Ref.IsLargeFiles() {
		im.reserve()
	}
	if _, isLeased := im.blobs.upstream.(leasedSource); isLeased && !o.Uncached {
		im.o.Store.SetExpendable(im.Blobs(), true)
	}
	recorded := im.record()
	if im.reserved != nil {
		im.leaveRoom(recorded)
	}
	im.configure()
	if err := im.checkOriginals(ctx); err != nil {
		_ = im.Close()
		return nil, err
	}
	im.warnOfFileLimit()
	o.Progress.phase("ready")
	return im, nil
}

// findAll gives every layer an index, the cheapest that there is.
func (f *finder) findAll(ctx context.Context) error {
	// With a new index the file system is probably not cached either, so its entries are decoded while others arrive.
	f.acquired = func(l rootfs.Layer) { f.budget.Preload(l, len(f.reports)) }
	if err := f.indexFiles(ctx); err != nil {
		return err
	}
	var err error
	if f.o.Verified {
		err = f.findOwnTOCs(ctx)
	} else {
		err = f.findPublished(ctx, func(*foundIndex) bool { return true })
	}
	if err != nil {
		return err
	}
	if err := f.checkLazy(); err != nil {
		return err
	}
	f.o.Progress.phase("pull")
	return f.pullMissing(ctx)
}

// assemble returns the file system of the indexed image. If an index from elsewhere has impossible entries, it builds
// its own.
func (f *finder) assemble(ctx context.Context) (*rootfs.Tree, error) {
	o, img := f.o, f.img.Resolved
	if o.Table != nil {
		t, err := rootfs.Resume(o.Table)
		return t, named(img.Ref, err)
	}
	how := rootfs.Options{Cache: o.Store, Extra: o.extraFiles(img), Presentation: o.Presentation, Budget: f.budget, Log: o.Log}
	if o.Squashfs {
		how.Squashfs = SquashfsName
	}
	t, err := rootfs.Assemble(f.img, how)
	if errors.Is(err, tree.ErrEntries) || errors.Is(err, ztoc.ErrInvalid) {
		o.Log.Warn("ignoring the indexes that were found", "image", img.Ref, "cause", err)
		if err := f.rebuild(ctx, err); err != nil {
			return nil, err
		}
		t, err = rootfs.Assemble(f.img, how)
	}
	return t, named(img.Ref, err)
}

func named(ref origin.Reference, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("image %s: %w", ref, err)
}

// reserve protects the image's cached data from eviction. An image that does not fit into the cache can still be read.
func (im *Image) reserve() {
	var blobs []ztoc.BlobRef
	for _, l := range im.indexed.Layers {
		blobs = append(blobs, l.Blob())
	}
	var err error
	if im.reserved, err = im.o.Store.Reserve(blobs); err != nil {
		im.o.Log.Debug("the image's cached data may be evicted while it is mounted", "cause", err)
	}
}

// configure fills the lazyfs configuration.
func (im *Image) configure() {
	im.config = lazyfs.Config{
		Table:        im.tree.Served,
		Blobs:        im.blobs.chain,
		Presentation: im.o.Presentation,
		Log:          im.o.Log,
		OnReadWait:   im.o.OnReadWait,
		Startup:      startup.Recorded,
		OnProfile:    im.keepProfile,
		DropWarm:     im.dropWarm,
		KeepWarm:     im.keepWarm,

		ShortReadAhead: im.o.ShortReadAhead,
	}
	if !slices.ContainsFunc(im.Resolved.Layers, func(l origin.Descriptor) bool { return l.Content.Format != ztoc.FormatRaw }) {
		im.config.KeepWarm = nil // nothing is decompressed, so it would be a second copy
	}
	if im.Resolved.Ref.IsLargeFiles() {
		im.config.OnProfile = nil // jobs load different models from this image, so a startup profile would not help
	}
	if !im.o.Uncached {
		im.config.Backing = newBacking(im.o, im.indexed)
	}
	for _, l := range im.indexed.Layers {
		im.config.Layers = append(im.config.Layers, lazyfs.Layer{Ref: l.Blob(), Ztoc: l.Index.Ztoc})
	}
	im.config.Reuse = im.donors.config(im.config.Layers)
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
func (im *Image) Table() *tree.Table { return im.tree.Root }

// TableFile is the file that the table lies in, nil when it lies in memory. It stays open until Close.
func (im *Image) TableFile() *os.File { return im.tree.File }

// Start says what the mount fetches ahead by: "warm", "profile", "guess" or "nothing".
func (im *Image) Start() string { return im.start }

// Fetched is what the image has cost so far.
func (im *Image) Fetched() fetch.Stats { return im.blobs.chain.Stats() }

// Job is Options.Job. Opening the image again with it finds the same indexes.
func (im *Image) Job() string { return im.o.Job }

// Abort makes all further reads of the layers fail. The image must still be closed.
func (im *Image) Abort() { _ = im.blobs.Close() }

// Close ends what is still being fetched and releases the mappings. No server may use the image any
// more.
func (im *Image) Close() error {
	im.downloads.close()
	err := im.blobs.Close()
	if im.config.Warm != nil {
		im.config.Warm.Close()
	}
	if f := im.writtenWarm.Load(); f != nil { // or it could not be evicted until the process ends
		_ = f.Close()
	}
	if im.originals != nil {
		_ = im.originals.Close()
	}
	im.donors.close()
	im.spool.close()
	im.loader.Close()
	im.file.close()
	im.reserved.Release()
	if im.tree != nil {
		im.tree.Close()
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
		Bytes: im.originBytes(fetched.OriginBytes),
	}
}

// A Phase is a step of opening an image and how long it took.
type Phase struct {
	Name string        `json:"name"`
	Took time.Duration `json:"took"`
}
