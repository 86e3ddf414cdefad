package snapshotter

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/errdefs"

	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// What containerd says about a layer that it pulls (containerd's docs/snapshotters/remote-snapshotter.md, pkg/snapshotters/annotations.go).
const (
	labelTarget   = "containerd.io/snapshot.ref"
	labelRef      = "containerd.io/snapshot/cri.image-ref"
	labelManifest = "containerd.io/snapshot/cri.manifest-digest"
	labelBlob     = "containerd.io/snapshot/cri.layer-digest"
)

// What snapshots remember. Only this package writes these labels: a layer's annotations, which anybody can push, become labels too.
const (
	ownPrefix     = "muster/"
	labelImage    = ownPrefix + "image"  // of a lazy layer: Tree.Image
	labelLayers   = ownPrefix + "layers" // and Tree.Layers
	labelDir      = ownPrefix + "dir"    // and Tree.Dir
	labelMode     = ownPrefix + "mode"
	labelReason   = ownPrefix + "reason"
	labelMetacopy = ownPrefix + "metacopy" // see remap.go
)

// How a layer came about, and so whether its image could run before it was here.
const (
	modeLazy     = "lazy"     // mounted before it was fetched
	modeFetched  = "fetched"  // fetched whole, then mounted, never unpacked
	modeUnpacked = "unpacked" // a directory for each layer, as without muster
	modeLocal    = "local"    // it lies unpacked in a tree of the site's
)

// halfPrefix begins the names of layers that are not committed yet. containerd's keys begin with a namespace.
// The installer's health check uses it too.
const halfPrefix = "muster half "

// half is a new such name: two clients may want one layer at once, and the first to commit it wins.
func (s *Snapshotter) half(name string) string {
	return fmt.Sprint(halfPrefix, s.halves.Add(1), " ", name)
}

// labelsOf is what a caller wants a snapshot to be labelled with.
func labelsOf(opts []snapshots.Opt) (map[string]string, error) {
	var i snapshots.Info
	for _, o := range opts {
		if err := o(&i); err != nil {
			return nil, err
		}
	}
	return withoutOwn(i.Labels), nil
}

func withoutOwn(labels map[string]string) map[string]string {
	out := map[string]string{}
	for k, v := range labels {
		if !strings.HasPrefix(k, ownPrefix) {
			out[k] = v
		}
	}
	return out
}

func ownLabels(labels map[string]string) map[string]string {
	out := maps.Clone(labels)
	maps.DeleteFunc(out, func(k, _ string) bool { return !strings.HasPrefix(k, ownPrefix) })
	return out
}

// treeOf is what a lazy layer stands for.
func treeOf(i snapshots.Info) (t Tree, ok bool) {
	n, err := strconv.Atoi(i.Labels[labelLayers])
	return Tree{Image: i.Labels[labelImage], Layers: n, Dir: i.Labels[labelDir]}, err == nil && n >= 0 && i.Labels[labelImage] != ""
}

// adopt tries to have the layer that containerd wants without its being unpacked. Then the error is errdefs.ErrAlreadyExists, which is containerd's way
// of saying so. Without an error the layer has to be unpacked, and why says why.
func (s *Snapshotter) adopt(ctx context.Context, parent string, labels map[string]string) (why string, err error) {
	target := labels[labelTarget]
	if s.o.Unpack != nil && s.o.Unpack(labels[labelRef]) {
		return "its repository is in containerd.unpack", nil
	}
	if target == "" || labels[labelRef] == "" {
		why = "the client did not pass the image reference"
	} else {
		exists := fmt.Errorf("target snapshot %s: %w", target, errdefs.ErrAlreadyExists)
		name := nameOf(target, parent)
		if _, err := s.Snapshotter.Stat(ctx, name); err == nil { // for another namespace, most likely
			return "", exists
		}
		if err = s.link(ctx, name, parent, labels); errors.Is(err, errNotThere) {
			why, err = s.commitLazy(ctx, name, parent, labels)
		}
		switch {
		case err == nil && why == "", errdefs.IsAlreadyExists(err):
			return "", exists
		case err == nil:
		case ctx.Err() != nil:
			return "", context.Cause(ctx)
		case sitepolicy.IsRefusal(err):
			return "", fmt.Errorf("%v: %w", err, errdefs.ErrFailedPrecondition)
		default:
			why = err.Error()
		}
	}
	if s.o.RequireLazy {
		return "", fmt.Errorf("image %s cannot be mounted lazily, which containerd.require-lazy requires: %s: %w", labels[labelRef], why, errdefs.ErrFailedPrecondition)
	}
	s.o.Log.Warn("containerd fetches and unpacks a layer", "image", labels[labelRef], "layer", target, "cause", why)
	return why, nil
}

// commitLazy stages the image and commits the layer as a lazy one, and with it those above, which containerd is about to ask for. why says what is wrong
// with what containerd has told.
func (s *Snapshotter) commitLazy(ctx context.Context, name, parent string, labels map[string]string) (why string, err error) {
	image, err := s.o.Images.Resolve(ctx, labels[labelRef], labels[labelManifest])
	if err != nil {
		return "", err
	}
	if err := s.hold(image); err != nil {
		return "", err
	}
	spare := 1 // times that the image is held without a layer
	defer func() { s.drop(image, spare) }()
	on, err := s.below(ctx, parent)
	if err != nil {
		return "", err
	}
	// Fetching the whole image would be worse than unpacking the one layer that the site's trees do not have.
	got, err := s.o.Images.Stage(ctx, image, s.o.RequireLazy || len(on.links) > 0)
	if err != nil {
		if ctx.Err() == nil && !s.o.RequireLazy { // else the pull ends here, and whoever has made an index tries again at once
			s.failed(image, err)
		}
		return "", err
	}
	n := layersTo(got.DiffIDs, labels[labelTarget])
	if n == 0 {
		return fmt.Sprintf("%s has no such layer: its tag has moved since containerd resolved it", image), nil
	}
	layers := []lazyLayer{{name, parent, s.lazyLabels(labels, image, got, n)}}
	if len(s.o.Trees) == 0 { // else the next one may lie there
		for n++; n <= len(got.DiffIDs); n++ {
			below, chain := layers[len(layers)-1].name, chainOf(labels[labelTarget], got.DiffIDs[n-1])
			labels = map[string]string{labelTarget: chain}
			layers = append(layers, lazyLayer{nameOf(chain, below), below, s.lazyLabels(labels, image, got, n)})
			if err := s.hold(image); err != nil {
				return "", err
			}
			spare++
		}
	}
	made, err := s.commitEmpty(ctx, layers)
	spare -= made
	if err == nil && got.Dir == "" {
		s.arrive(image, got.Whole, layers[:made])
	}
	return "", err
}

// lazyLabels are those of a layer that stands for the lowest n of an image.
func (s *Snapshotter) lazyLabels(labels map[string]string, image string, got Staged, n int) map[string]string {
	if n == len(got.DiffIDs) {
		n = 0
	}
	labels = maps.Clone(labels)
	labels[labelImage], labels[labelLayers] = image, strconv.Itoa(n)
	if got.Dir != "" { // else arrive says how it came about
		labels[labelMode], labels[labelReason] = modeLocal, got.Dir
		if n == 0 {
			labels[labelDir] = got.Dir
		}
	}
	return labels
}

// A lazyLayer is one to be committed.
type lazyLayer struct {
	name, parent string
	labels       map[string]string
}

// commitEmpty commits layers without content, each on the one before, in one transaction: a database waits for the disk at the end of each, and a pull would
// wait twice for each layer. It stops where there is such a layer already; if that is the first, the error is errdefs.ErrAlreadyExists.
func (s *Snapshotter) commitEmpty(ctx context.Context, layers []lazyLayer) (made int, err error) {
	err = s.db.WithTransaction(ctx, true, func(ctx context.Context) error {
		for i, l := range layers {
			if _, _, _, err := storage.GetInfo(ctx, l.name); err == nil {
				if i > 0 {
					return nil
				}
				return fmt.Errorf("snapshot %s: %w", l.name, errdefs.ErrAlreadyExists)
			}
			half := s.half(l.name)
			snap, err := storage.CreateSnapshot(ctx, snapshots.KindActive, half, l.parent)
			if err != nil {
				return err
			}
			if err := os.MkdirAll(s.dirOf(snap.ID), 0o755); err != nil {
				return err
			}
			if _, err := storage.CommitActive(ctx, half, l.name, snapshots.Usage{}, snapshots.WithLabels(l.labels)); err != nil {
				return err
			}
			made++
		}
		return nil
	})
	if err != nil {
		return 0, errors.Join(err, s.Cleanup(ctx)) // the next snapshots get these numbers
	}
	return made, nil
}

// dirOf is where the overlay snapshotter looks for a layer.
func (s *Snapshotter) dirOf(id string) string { return filepath.Join(s.o.Dir, "snapshots", id, "fs") }

// nameOf is what a lazy layer is called: by its chain ID, and by what it lies on where that is called otherwise. containerd
// wants its parent to be the one it named, which differs between namespaces when one of them has unpacked it.
func nameOf(target, parent string) string {
	if parent == "" || strings.HasPrefix(parent, "sha256:") {
		return target
	}
	sum := sha256.Sum256([]byte(parent))
	return target + "@" + hex.EncodeToString(sum[:6])
}

// layersTo is how many layers lead to a chain ID (OCI image specification, config.md), 0 when the image has no such layer.
func layersTo(diffIDs []string, chain string) int {
	at := ""
	for i, d := range diffIDs {
		if at = chainOf(at, d); at == chain {
			return i + 1
		}
	}
	return 0
}

// chainOf is the chain ID of a layer on the one with chain ID below; empty: on nothing.
func chainOf(below, diffID string) string {
	if below == "" {
		return diffID
	}
	sum := sha256.Sum256([]byte(below + " " + diffID))
	return "sha256:" + hex.EncodeToString(sum[:])
}

// present puts the merged tree in the place of the lazy layers that a snapshot on parent lies on. The root directory of a fresh one gets the owner that it
// has in the image.
func (s *Snapshotter) present(ctx context.Context, parent string, m []mount.Mount, fresh bool) ([]mount.Mount, error) {
	on, err := s.below(ctx, parent)
	if err == nil {
		err = on.lost()
	}
	if err != nil || on.tree.Image == "" {
		return m, err
	}
	dir := on.tree.Dir
	if st, err := os.Stat(dir); err != nil || !st.IsDir() {
		if dir, err = s.mount(ctx, on); err != nil {
			return nil, fmt.Errorf("mount %s: %w", on.tree.Image, err)
		}
	}
	if len(m) != 1 {
		return nil, fmt.Errorf("%d mounts of a snapshot: %w", len(m), errdefs.ErrInternal)
	}
	lowers, upper, options := split(m[0])
	if len(lowers) <= on.above {
		return nil, fmt.Errorf("%d directories below a snapshot, %d of them above %s: %w", len(lowers), on.above, on.tree.Image, errdefs.ErrInternal)
	}
	empty := lowers[on.above] // a lazy layer's own directory
	lowers = append(lowers[:on.above:on.above], dir)
	if upper == "" && len(lowers) == 1 {
		lowers = append(lowers, empty) // overlayfs wants two where nothing can be written
	}
	if fresh && upper != "" && on.above == 0 {
		if err := ownAs(upper, dir); err != nil {
			return nil, err
		}
	}
	return []mount.Mount{{Type: "overlay", Source: "overlay", Options: append(options, "lowerdir="+strings.Join(lowers, ":"))}}, nil
}

// A ground is what a snapshot lies on.
type ground struct {
	tree    Tree     // of the topmost lazy layer; without an image: there is none
	arrived bool     // that layer's pull has ended
	above   int      // layers above that, or all
	links   []string // where the site's trees have some of these
}

// below looks down from a snapshot for the first lazy layer.
func (s *Snapshotter) below(ctx context.Context, name string) (g ground, err error) {
	err = s.db.WithTransaction(ctx, false, func(ctx context.Context) error {
		for ; name != ""; g.above++ {
			_, i, _, err := storage.GetInfo(ctx, name)
			if err != nil {
				return err
			}
			if t, lazy := treeOf(i); lazy {
				g.tree, g.arrived = t, i.Labels[labelMode] != ""
				return nil
			}
			if i.Labels[labelMode] == modeLocal {
				g.links = append(g.links, i.Labels[labelReason])
			}
			name = i.Parent
		}
		return nil
	})
	return g, err
}

// split takes a mount of the overlay snapshotter apart: the directories below, topmost first, the writable one, and what else there is.
func split(m mount.Mount) (lowers []string, upper string, options []string) {
	if m.Type == "bind" { // of the only layer below
		return []string{m.Source}, "", nil
	}
	for _, o := range m.Options {
		if l, ok := strings.CutPrefix(o, "lowerdir="); ok {
			lowers = strings.Split(l, ":")
			continue
		}
		if u, ok := strings.CutPrefix(o, "upperdir="); ok {
			upper = u
		}
		options = append(options, o)
	}
	return lowers, upper, options
}

// ownAs gives the root directory that a container writes to the owner that it has in the image, as unpacking would.
func ownAs(upper, dir string) error {
	st, err := os.Stat(dir)
	if err != nil {
		return err
	}
	have, err := os.Stat(upper)
	if err != nil {
		return err
	}
	want, ok := st.Sys().(*syscall.Stat_t)
	is, ok2 := have.Sys().(*syscall.Stat_t)
	if !ok || !ok2 {
		return errors.New("stat returned no owner")
	}
	if want.Uid == is.Uid && want.Gid == is.Gid {
		return nil
	}
	return os.Lchown(upper, int(want.Uid), int(want.Gid))
}
