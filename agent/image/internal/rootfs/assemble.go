package rootfs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"runtime"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/mmap"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs/squash"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// Options say how an image is presented.
type Options struct {
	Cache *store.Store
	Extra []tree.ExtraFile // added to the image's files
	// Squashfs, unless empty, is the name of the only file that the mount shows: the image as a squashfs.
	Squashfs     string
	Presentation tree.Presentation // of the owners in a squashfs
	Budget       *Budget
	Log          *slog.Logger
}

// A Tree is the metadata of a mount.
type Tree struct {
	Root   *tree.Table // the image's files
	Served *tree.Table // what the mount shows: Root, or a squashfs file of it
	File   *os.File    // that holds Served; nil if the cache had no room for it
	Notes  []string    // entries that were left out, and why; empty if Root came from the cache

	maps mmap.Set
}

// Assemble merges the layers, or takes the cached result for the same indexes. The caller closes the Tree.
func Assemble(im Image, o Options) (*Tree, error) {
	t := &Tree{}
	err := t.load(im.Scoped(im.TableKey(o.Extra)), o, func(w io.Writer) (err error) {
		t.Notes, err = merge(w, im.Layers, o)
		return err
	})
	t.Root = t.Served
	if err == nil && o.Squashfs != "" {
		key := im.SquashfsKey(o.Extra, o.Presentation)
		err = t.load(key, o, func(w io.Writer) error { return writeSquashfs(w, t.Root, o) })
	}
	if err != nil {
		t.Close()
		return nil, err
	}
	return t, nil
}

// Resume returns the Tree of a live mount from its File, for the successor of its server. Root is then what is served.
// The Tree owns f.
func Resume(f *os.File) (*Tree, error) {
	t := &Tree{}
	if err := t.serve(f); err != nil {
		t.Close()
		return nil, err
	}
	t.Root = t.Served
	return t, nil
}

// Close releases the tables.
func (t *Tree) Close() {
	t.maps.Close()
	t.closeFile()
}

func (t *Tree) closeFile() {
	if t.File != nil {
		_ = t.File.Close() // it stays mapped
		t.File = nil
	}
}

// serve makes the table in f the served one.
func (t *Tree) serve(f *os.File) error {
	t.closeFile()
	t.File = f
	b, err := t.maps.Add(f)
	if err == nil {
		t.Served, err = tree.Open(b)
	}
	return err
}

// load serves the table that is cached under key, or else the one that build writes.
func (t *Tree) load(key string, o Options, build func(io.Writer) error) error {
	f, err := o.Cache.Get(store.KindTable, key)
	if err == nil {
		err = t.serve(f)
		if err == nil {
			return nil
		}
		o.Log.Warn("rebuilding the file system metadata", "cause", err)
	}
	wasMissing := errors.Is(err, fs.ErrNotExist)
	err = o.Cache.Put(store.KindTable, key, func(w io.Writer) error {
		err := build(w)
		// Another mount may have written the same file in the meantime. Do not replace the file, because that would prevent later jobs from
		// reusing the other mount.
		if err == nil && wasMissing && o.Cache.Has(store.KindTable, key) {
			return fs.ErrExist
		}
		return err
	})
	if err == nil || errors.Is(err, fs.ErrExist) {
		f, err = o.Cache.Get(store.KindTable, key)
	}
	if err == nil {
		return t.serve(f)
	}
	if !errors.Is(err, store.ErrNoSpace) && !errors.Is(err, fs.ErrNotExist) { // evicted at once, or the cache was deleted
		return err
	}

	// The mount works from memory; only the next one has to build again.
	t.closeFile()
	var buf bytes.Buffer
	if err := build(&buf); err != nil {
		return err
	}
	t.Served, err = tree.Open(buf.Bytes())
	return err
}

func merge(w io.Writer, from []Layer, o Options) (notes []string, err error) {
	if err := o.Budget.admit(from); err != nil {
		return nil, err
	}
	layers := make([]tree.Layer, len(from))
	g := panics.NewGroup()
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i, l := range from {
		g.Go(func() error {
			entries, err := l.entries()
			if err != nil {
				return fmt.Errorf("layer %s: %w", l.Digest, err)
			}
			ref := tree.LayerRef{Blob: l.Blob(), Ztoc: l.Digest.Hex(), Size: l.Index.InflatedSize}
			layers[i] = tree.Layer{LayerRef: ref, Entries: entries, NoWhiteouts: l.Content.Listing != nil}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	stats, err := tree.BuildWithExtra(w, layers, o.Extra, tree.Options{})
	for _, n := range stats.Notes {
		notes = append(notes, fmt.Sprintf("layer %d, %q: %s", n.Layer, n.Name, n.Reason))
	}
	return notes, err
}

// writeSquashfs writes the table of a single file, whose runs are the image's layers followed by the squashfs metadata.
// That is stored in the table itself, so that all servers of a mount have the same.
func writeSquashfs(w io.Writer, root *tree.Table, o Options) error {
	s, err := squash.New(root, o.Presentation)
	if err != nil {
		return err
	}
	meta := ztoc.BlobRef{Digest: ztoc.DigestOf(s.Meta), Size: int64(len(s.Meta))}
	return tree.WriteFile(w, tree.File{
		Name: o.Squashfs, Size: s.Size, Runs: s.Runs, Meta: slices.Concat(root.Meta(), s.Meta),
		Layers: append(slices.Clone(root.Layers()), tree.LayerRef{Blob: meta, Size: meta.Size}),
	})
}
