package snapshotter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/opencontainers/go-digest"
)

// Trees are directories where layers and images lie unpacked, in CVMFS or on a parallel file system. Their layout is that of CVMFS's unpacked repositories:
//
//	.layers/ab/abcd…/layerfs  a layer, named by its blob
//	.flat/ab/abcd…            a whole image, named by its config
//
// Nothing in them can be checked against an image's digests, which are about archives. So they are believed, as a registry is that names images by tags;
// only the site's administrator says which directories are such trees.
type Trees []string

// Layer is the directory of a layer; empty: no tree has one that can be used.
func (t Trees) Layer(blob string) string {
	dir := t.find(".layers", blob, "layerfs")
	if dir == "" || hides(dir) {
		return ""
	}
	return dir
}

// Image is the directory of a whole image; empty: there is none.
func (t Trees) Image(config string) string { return t.find(".flat", config, "") }

func (t Trees) find(kind, name, what string) string {
	d, err := digest.Parse(name)
	if err != nil {
		return ""
	}
	hex := d.Encoded()
	for _, tree := range t {
		dir := filepath.Join(tree, kind, hex[:2], hex, what)
		if st, err := os.Stat(dir); err == nil && st.IsDir() && st.Mode().Perm()&0o022 == 0 { // else anybody may have changed it
			return dir
		}
	}
	return ""
}

// hides reports whether a layer says by names of files what it hides of those below, as archives do. To overlayfs they would be files like any other. What
// cannot be read counts as hiding something.
func hides(dir string) bool {
	return filepath.WalkDir(dir, func(_ string, e fs.DirEntry, err error) error {
		if err == nil && strings.HasPrefix(e.Name(), ".wh.") {
			err = fs.ErrExist
		}
		return err
	}) != nil
}

// lost is an error when a tree does not have a layer any more.
func (g ground) lost() error {
	for _, dir := range g.links {
		if _, err := os.Stat(dir); err != nil {
			return fmt.Errorf("a layer from containerd.trees is unavailable: %w: mount that file system again, or remove the image and pull it again", err)
		}
	}
	return nil
}

// maxLinks is how many linked layers may lie on each other. overlayfs takes only so many directories; a mounted image is one, whatever it is made of.
const maxLinks = 100

// errNotThere says that no tree has a layer that could be used.
var errNotThere = errors.New("not in a tree")

// link commits a layer whose directory is a link to that in a tree.
func (s *Snapshotter) link(ctx context.Context, name, parent string, labels map[string]string) error {
	dir := s.o.Trees.Layer(labels[labelBlob])
	if dir == "" {
		return errNotThere
	}
	if on, err := s.below(ctx, parent); err != nil || on.above >= maxLinks {
		return cmp.Or(err, errNotThere)
	}
	labels = maps.Clone(labels)
	labels[labelMode], labels[labelReason] = modeLocal, dir
	half := s.half(name)
	m, err := s.Snapshotter.Prepare(ctx, half, parent)
	if err != nil {
		return err
	}
	own := m[0].Source // without anything below, a directory to be bound
	if _, upper, _ := split(m[0]); upper != "" {
		own = upper
	}
	if err = errors.Join(os.Remove(own), os.Symlink(dir, own)); err == nil {
		err = s.Snapshotter.Commit(ctx, name, half, snapshots.WithLabels(labels))
	}
	if err != nil {
		return s.undo(ctx, half, err)
	}
	return nil
}
