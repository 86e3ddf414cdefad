package snapshotter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	diffapi "github.com/containerd/containerd/api/services/diff/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/contrib/snapshotservice"
	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay"
	"github.com/containerd/errdefs"
	bolt "go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"google.golang.org/grpc"

	"github.com/muster-hpc/muster/internal/await"
)

// Images is how images are mounted: by the agent. Its methods are called at the same time.
type Images interface {
	// Resolve is an image as the other methods name it: name@digest. manifest is its digest, or empty: what ref means now.
	Resolve(ctx context.Context, ref, manifest string) (image string, err error)
	// Stage begins to mount an image, or joins who has begun, and returns when all is known that may keep the agent from it. With lazy it fails rather than fetch
	// layers whole before that.
	Stage(ctx context.Context, image string, lazy bool) (Staged, error)
	// Layers are the layers of an image, bottom first, to be read while they arrive, until done is called.
	Layers(ctx context.Context, image string) (layers []Layer, done func(), err error)
	// Mount is the directory where the lowest layers of a staged image are mounted, as one tree. It is waited for, and mounted when it is not. ErrNoMount says
	// that its layers could be unpacked.
	Mount(ctx context.Context, t Tree) (dir string, err error)
	// End ends all mounts of an image and whatever is fetched for it; none is no error.
	End(image string) error
	// Staged are the images that have not been ended.
	Staged() []string
}

// A Trimmer is an Images that can free the upper layers of an image.
type Trimmer interface {
	// Trim is End for all but the lowest layers of an image, on which other images lie.
	Trim(image string, layers int) error
}

// Staged is an image that is being mounted.
type Staged struct {
	DiffIDs []string // of its layers, bottom first
	Whole   string   // why layers had to be fetched whole before it could be mounted; empty: none had to
	Dir     string   // where all of it lies unpacked, in one of Trees: then nothing was mounted
}

// A Tree is the lowest layers of an image, merged.
type Tree struct {
	Image  string // name@digest
	Layers int    // 0: all
	Dir    string // where it lies unpacked; empty, or gone: it has to be mounted
	// BuiltIndexes asks for a second mount of the tree, which uses no published index. Only Options.Admit sets it.
	BuiltIndexes bool
}

// Options say where snapshots are and how they come about.
type Options struct {
	Dir         string // on a file system that overlayfs can write to
	Images      Images
	Trees       Trees                 // where layers may lie that then need no fetching
	RequireLazy bool                  // refuse pulls of what would have to be fetched before it can run
	Unpack      func(ref string) bool // selects images that containerd unpacks itself, even with RequireLazy
	Log         *slog.Logger
	// Admit, if not nil, is called before a snapshot on a lazy layer is handed out. It returns the tree to mount. It may wait, and its
	// error refuses the snapshot.
	Admit func(context.Context, Tree) (Tree, error)
}

// A Snapshotter is containerd's overlay snapshotter with lazy layers.
type Snapshotter struct {
	snapshots.Snapshotter // containerd's own
	o                     Options
	db                    *storage.MetaStore
	halves                atomic.Int64 // made so far
	ctx                   context.Context
	stop                  context.CancelFunc // ends arrivals
	arriving              await.Group

	mu    sync.Mutex
	users map[string]*users // by image
}

// users counts the lazy layers of an image and the pulls under way. The lock is held while the image's mounts are ended.
type users struct {
	sync.Mutex
	n      int
	coming *arrival  // nil unless containerd has been told of its layers, and not yet that it can be run
	failed error     // why it was not staged
	until  time.Time // and until when that is not tried again: a pull asks for each layer
}

var (
	_ snapshots.Snapshotter = (*Snapshotter)(nil)
	_ snapshots.Cleaner     = (*Snapshotter)(nil)
)

// lockWait is how long another process may still have the database: an agent that is just ending.
const lockWait = 30 * time.Second

// New opens the snapshots in a directory, which it makes, and clears up after an agent that was killed. A damaged
// database is replaced if there are no snapshots; otherwise it is an error, because they may hold containers' writes.
// So is a database that lacks the snapshot of a running container.
func New(ctx context.Context, o Options) (*Snapshotter, error) {
	s, err := open(ctx, o)
	if err == nil || errors.Is(err, bolterrors.ErrTimeout) {
		return s, err
	}
	left, listErr := os.ReadDir(filepath.Join(o.Dir, "snapshots"))
	if listErr != nil || len(left) > 0 || os.Remove(filepath.Join(o.Dir, databaseName)) != nil {
		return nil, err
	}
	o.Log.Warn("replacing the snapshotter's damaged database", "cause", err)
	return open(ctx, o)
}

const databaseName = "metadata.db"

func open(ctx context.Context, o Options) (_ *Snapshotter, err error) {
	// bbolt maps its file and panics on damage, which must not keep the agent from starting.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%s is damaged: %v", filepath.Join(o.Dir, databaseName), cause)
		}
	}()
	if err := os.MkdirAll(o.Dir, 0o700); err != nil {
		return nil, err
	}
	db, err := storage.NewMetaStore(filepath.Join(o.Dir, databaseName), func(b *bolt.Options) error { b.Timeout = lockWait; return nil })
	if err != nil {
		return nil, err
	}
	inner, err := overlay.NewSnapshotter(o.Dir, overlay.WithMetaStore(db))
	if err != nil {
		return nil, err
	}
	s := &Snapshotter{Snapshotter: inner, o: o, db: db, users: map[string]*users{}}
	s.ctx, s.stop = context.WithCancel(context.WithoutCancel(ctx))
	if err := s.restore(ctx); err != nil {
		_ = inner.Close()
		return nil, fmt.Errorf("%s: %w", o.Dir, err)
	}
	return s, nil
}

// restore counts what uses images, and ends what nothing does.
func (s *Snapshotter) restore(ctx context.Context) error {
	if err := s.checkDatabase(ctx); err != nil {
		return err
	}
	var halves []string
	err := s.Snapshotter.Walk(ctx, func(_ context.Context, i snapshots.Info) error {
		if strings.HasPrefix(i.Name, halfPrefix) {
			halves = append(halves, i.Name)
		} else if t, ok := treeOf(i); ok {
			s.usersOf(t.Image).n++
		}
		return nil
	})
	if errdefs.IsNotFound(err) { // A database that never had a snapshot fails all questions.
		if _, err = s.Snapshotter.Prepare(ctx, halfPrefix, ""); err == nil {
			halves = append(halves, halfPrefix)
		}
	}
	if err != nil {
		return err
	}
	for _, name := range halves {
		if err := s.Snapshotter.Remove(ctx, name); err != nil {
			return err
		}
	}
	for _, image := range s.o.Images.Staged() {
		if s.usersOf(image).n == 0 {
			s.end(image)
		} else {
			s.trim(ctx, image)
		}
	}
	return errors.Join(removeUnpacked(s.o.Dir), s.Cleanup(ctx))
}

// Close ends what is under way.
func (s *Snapshotter) Close() error {
	s.stop()
	s.arriving.Close()
	return s.Snapshotter.Close()
}

// Register has containerd's calls answered by s.
func (s *Snapshotter) Register(on grpc.ServiceRegistrar) {
	snapshotsapi.RegisterSnapshotsServer(on, snapshotservice.FromSnapshotter(s))
	diffapi.RegisterDiffServer(on, exporter{images: s.o.Images})
}

// Cleanup removes directories that belong to no snapshot.
func (s *Snapshotter) Cleanup(ctx context.Context) error {
	return s.Snapshotter.(snapshots.Cleaner).Cleanup(ctx)
}

// Prepare makes a writable snapshot, or finds that the one which it is to become can be had without.
func (s *Snapshotter) Prepare(ctx context.Context, key, parent string, opts ...snapshots.Opt) ([]mount.Mount, error) {
	labels, err := labelsOf(opts)
	if err != nil {
		return nil, err
	}
	if labels[labelTarget] != "" || strings.HasPrefix(key[strings.LastIndexByte(key, '/')+1:], snapshots.UnpackKeyPrefix) {
		why, err := s.adopt(ctx, parent, labels)
		if err != nil {
			return nil, err
		}
		labels[labelMode], labels[labelReason] = modeUnpacked, why
	}
	s.markMetacopy(ctx, key, parent, labels)
	m, err := s.Snapshotter.Prepare(ctx, key, parent, snapshots.WithLabels(labels))
	if err != nil {
		if on, e := s.below(ctx, parent); e == nil {
			err = cmp.Or(on.lost(), err)
		}
		return nil, err
	}
	if m, err = s.present(ctx, parent, m, labels[snapshots.LabelSnapshotUIDMapping] == ""); err != nil {
		return nil, s.undo(ctx, key, err)
	}
	return withMetacopy(m, labels), nil
}

// View makes a read-only snapshot.
func (s *Snapshotter) View(ctx context.Context, key, parent string, opts ...snapshots.Opt) ([]mount.Mount, error) {
	labels, err := labelsOf(opts)
	if err != nil {
		return nil, err
	}
	s.markMetacopy(ctx, key, parent, labels)
	m, err := s.Snapshotter.View(ctx, key, parent, snapshots.WithLabels(labels))
	if err != nil {
		return nil, err
	}
	if m, err = s.present(ctx, parent, m, false); err != nil {
		return nil, s.undo(ctx, key, err)
	}
	return withMetacopy(m, labels), nil
}

// undo removes a snapshot that its maker will not hear of.
func (s *Snapshotter) undo(ctx context.Context, key string, cause error) error {
	if err := s.Snapshotter.Remove(context.WithoutCancel(ctx), key); err != nil {
		s.o.Log.Warn("cannot remove an unmountable snapshot", "key", key, "cause", err)
	}
	return cause
}

// Mounts is how to mount a snapshot that Prepare or View has made.
func (s *Snapshotter) Mounts(ctx context.Context, key string) ([]mount.Mount, error) {
	m, err := s.Snapshotter.Mounts(ctx, key)
	if err != nil {
		return nil, err
	}
	i, err := s.Snapshotter.Stat(ctx, key)
	if err != nil {
		return nil, err
	}
	m, err = s.present(ctx, i.Parent, m, false)
	return withMetacopy(m, i.Labels), err
}

// Commit makes a layer of a writable snapshot.
func (s *Snapshotter) Commit(ctx context.Context, name, key string, opts ...snapshots.Opt) error {
	labels, err := labelsOf(opts)
	if err != nil {
		return err
	}
	i, err := s.Snapshotter.Stat(ctx, key)
	if err != nil {
		return err
	}
	maps.Copy(labels, ownLabels(i.Labels)) // how it came about
	return s.Snapshotter.Commit(ctx, name, key, snapshots.WithLabels(labels))
}

// Update changes labels, but none of ours.
func (s *Snapshotter) Update(ctx context.Context, info snapshots.Info, fields ...string) (snapshots.Info, error) {
	old, err := s.Snapshotter.Stat(ctx, info.Name)
	if err != nil {
		return old, err
	}
	own := ownLabels(old.Labels)
	for _, f := range fields {
		if name, ok := strings.CutPrefix(f, "labels."); ok && strings.HasPrefix(name, ownPrefix) {
			return old, fmt.Errorf("label %s is reserved: %w", name, errdefs.ErrInvalidArgument)
		}
	}
	info.Labels = withoutOwn(info.Labels)
	maps.Copy(info.Labels, own)
	return s.Snapshotter.Update(ctx, info, fields...)
}

// Remove removes a snapshot. With the last lazy layer of an image its mounts end.
func (s *Snapshotter) Remove(ctx context.Context, key string) error {
	i, err := s.Snapshotter.Stat(ctx, key)
	if err != nil {
		return err
	}
	if err := s.Snapshotter.Remove(ctx, key); err != nil {
		return err
	}
	if t, ok := treeOf(i); ok {
		s.drop(t.Image, 1)
		s.trim(ctx, t.Image)
	}
	return nil
}

// InUse returns the trees on which containers, running or not, and other mountable snapshots lie.
func (s *Snapshotter) InUse(ctx context.Context) (trees []Tree, _ error) {
	all := map[string]snapshots.Info{}
	err := s.Snapshotter.Walk(ctx, func(_ context.Context, i snapshots.Info) error {
		all[i.Name] = i
		return nil
	})
	for _, i := range all {
		if i.Kind == snapshots.KindCommitted {
			continue
		}
		for name := i.Parent; name != ""; name = all[name].Parent {
			if t, lazy := treeOf(all[name]); lazy {
				trees = append(trees, t)
				break
			}
		}
	}
	return trees, err
}

// trim frees what lies above the remaining lazy layers of an image. A base layer names the image that it was first
// pulled with, and outlives that image if another one shares it.
func (s *Snapshotter) trim(ctx context.Context, image string) {
	trimmer, ok := s.o.Images.(Trimmer)
	if !ok {
		return
	}
	u := s.usersOf(image)
	u.Lock()
	defer u.Unlock()
	if u.n == 0 || u.coming != nil {
		return
	}
	var remaining []int
	err := s.Snapshotter.Walk(ctx, func(_ context.Context, i snapshots.Info) error {
		if t, lazy := treeOf(i); lazy && t.Image == image {
			remaining = append(remaining, t.Layers)
		}
		return nil
	})
	// A pull under way holds the image without a layer, and 0 stands for all layers.
	if err == nil && len(remaining) == u.n && !slices.Contains(remaining, 0) {
		err = trimmer.Trim(image, slices.Max(remaining))
	}
	if err != nil {
		s.o.Log.Warn("cannot free the upper layers of a removed image", "image", image, "cause", err)
	}
}

func (s *Snapshotter) usersOf(image string) *users {
	s.mu.Lock()
	defer s.mu.Unlock()
	u := s.users[image]
	if u == nil {
		u = &users{}
		s.users[image] = u
	}
	return u
}

// hold keeps an image's mounts until drop. An error is why it was not staged a moment ago, and nothing is held.
func (s *Snapshotter) hold(image string) error {
	u := s.usersOf(image)
	u.Lock()
	defer u.Unlock()
	if time.Now().Before(u.until) {
		return u.failed
	}
	u.n++
	return nil
}

// failed has hold refuse an image for a while.
func (s *Snapshotter) failed(image string, why error) {
	u := s.usersOf(image)
	u.Lock()
	defer u.Unlock()
	u.fail(why)
}

func (u *users) fail(why error) { u.failed, u.until = why, time.Now().Add(retryAfter) }

// retryAfter is how long an image that could not be staged is left to containerd.
const retryAfter = time.Minute

// drop undoes hold as often as n says.
func (s *Snapshotter) drop(image string, n int) {
	u := s.usersOf(image)
	u.Lock()
	defer u.Unlock()
	u.n -= n
	if n > 0 && u.n == 0 {
		s.end(image)
	}
}

func (s *Snapshotter) end(image string) {
	if err := s.o.Images.End(image); err != nil {
		s.o.Log.Warn("cannot unmount an unused image", "image", image, "cause", err)
	}
}
