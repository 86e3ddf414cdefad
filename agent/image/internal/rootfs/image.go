// Package rootfs assembles the file system of an image from its layer indexes. It uses no network and no repository,
// and reads no layer.
//
// The keys in this file name what is derived from an image in the cache. They are part of the stored format.
package rootfs

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// An Image is everything that decides what a mount shows: the manifest, the config, and each layer's index with its
// scope.
type Image struct {
	Resolved origin.Image
	Layers   []Layer // one for each of Resolved.Layers
	Reuse    string  // names the plan by which files are read from other layers; empty: none
}

// A Layer is a layer with its index. The zero Layer has none.
type Layer struct {
	origin.Descriptor
	Index   layerindex.Index
	entries func() ([]ztoc.Entry, error) // decoded once
}

// NewLayer pairs a layer with its index.
func NewLayer(d origin.Descriptor, ix layerindex.Index) Layer {
	l := Layer{Descriptor: d, Index: ix, entries: sync.OnceValues(ix.Entries)}
	if c := d.Content; c.Listing != nil {
		l.entries = func() ([]ztoc.Entry, error) {
			listing, err := c.Listing.Decode()
			if err != nil {
				return nil, err
			}
			return listing.Entries(c.Layer), nil
		}
	} else if c.Format == ztoc.FormatRaw { // the manifest names its one file
		l.entries = func() ([]ztoc.Entry, error) {
			return []ztoc.Entry{{Name: d.Content.Name, Mode: d.Content.Mode, Size: d.Size, ModTime: time.Unix(0, 0)}}, nil
		}
	}
	return l
}

// Indexed reports whether the layer has an index.
func (l Layer) Indexed() bool { return l.Index.Ztoc != nil }

// Blob is what the layer's spans are read from: the layer itself, or the blob derived from it.
func (l Layer) Blob() ztoc.BlobRef { return ztoc.BlobRef{Digest: l.Index.Blob, Size: l.Index.BlobSize} }

// Derived reports whether Blob is not the layer itself.
func (l Layer) Derived() bool { return l.Index.Blob != l.Digest }

// Form says what offsets in the layer refer to: its tar archive, its chunks, or its content's format.
func (l Layer) Form() string {
	switch {
	case l.Content.Format != 0:
		return l.Content.Format.String()
	case l.Index.Format.Chunked():
		return "chunks"
	}
	return "tar"
}

// id names the layer together with the spans that its offsets fall into.
func (l Layer) id() string {
	id := fmt.Sprintf("%s %s %s %d", l.Digest.Hex(), l.Index.Format, l.Index.Blob.Hex(), l.Index.NumEntries())
	if c := l.Content; c.Listing != nil {
		id += fmt.Sprint(" listing ", c.Listing.Digest)
	} else if c.Format == ztoc.FormatRaw {
		id += fmt.Sprintf(" %q %o", l.Content.Name, l.Content.Mode)
	}
	return id
}

// scopes lists the distinct scopes of the indexes that are not trusted.
func (im Image) scopes() (scopes []layerindex.Scope) {
	for _, l := range im.Layers {
		if s := l.Index.Scope; s != layerindex.Trusted && !slices.Contains(scopes, s) {
			scopes = append(scopes, s)
		}
	}
	return scopes
}

// Trusted reports whether all indexes are valid for every job.
func (im Image) Trusted() bool { return len(im.scopes()) == 0 }

// Scoped qualifies the key of something that is derived from the indexes. If any is not trusted, only an image with the
// same scopes finds it.
func (im Image) Scoped(key string) string {
	if im.Trusted() {
		return key
	}
	key += " borrowed"
	for _, s := range im.scopes() {
		key += " " + s.String()
	}
	return store.Key(key)
}

// ContentKey is Scoped for a copy of file content, which may also have come from other layers.
func (im Image) ContentKey(key string) string {
	if im.Reuse == "" {
		return im.Scoped(key)
	}
	return store.Key(im.Scoped(key) + " reusing " + im.Reuse)
}

// StartKey names the startup profile and, as a ContentKey, the warm file. Both hold offsets in decompressed layers.
func (im Image) StartKey() string {
	s := "start 1 " + string(im.Resolved.Digest)
	for _, l := range im.Layers {
		s += " " + l.Form()
	}
	return store.Key(s)
}

// TableKey, once Scoped, names the metadata file of the merged layers with some extra files.
func (im Image) TableKey(extra []tree.ExtraFile) string {
	s := "table 1"
	for _, l := range im.Layers {
		s += " " + l.id()
	}
	if len(extra) == 0 {
		return store.Key(s)
	}
	return store.Key(fmt.Sprintf("%s %#v", store.Key(s), extra))
}

// SquashfsKey names the metadata file of the image as a squashfs. It is Scoped already.
func (im Image) SquashfsKey(extra []tree.ExtraFile, p tree.Presentation) string {
	return store.Key(fmt.Sprintf("squashfs 2 %s %+v", im.Scoped(im.TableKey(extra)), p))
}

// Entries returns the layer's files. A raw layer needs no index for that.
func (l Layer) Entries() ([]ztoc.Entry, error) { return l.entries() }
