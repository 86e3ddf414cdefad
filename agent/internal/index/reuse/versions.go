package reuse

import (
	"cmp"
	"slices"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// maxVersions is how many earlier versions are examined for one image.
const maxVersions = 3

// A Version is an image of some repository, as far as one node has it.
type Version struct {
	Digest ztoc.Digest   `json:"digest"` // of the manifest
	Seen   time.Time     `json:"seen"`   // first used on that node
	Layers []CachedLayer `json:"layers"`
	// Profiled says that the node has a startup profile of it.
	Profiled bool `json:"profiled,omitempty"`
}

// A CachedLayer is a layer with the bytes of it that a node has.
type CachedLayer struct {
	Blob    ztoc.BlobRef `json:"blob"`
	Present int64        `json:"present"`
}

// Complete reports whether the node has all of the layer.
func (l CachedLayer) Complete() bool { return l.Present >= l.Blob.Size }

// A Node is what one node has of a repository.
type Node struct {
	Name     string
	InJob    bool // it runs the image, so what it has need not travel
	Versions []Version
}

// Nodes are the nodes that were asked, this one first.
type Nodes []Node

func (n Node) layer(blob ztoc.BlobRef) CachedLayer {
	for _, v := range n.Versions {
		if i := slices.IndexFunc(v.Layers, func(l CachedLayer) bool { return l.Blob == blob }); i >= 0 {
			return v.Layers[i]
		}
	}
	return CachedLayer{Blob: blob}
}

// Holders lists the nodes that have all of a layer.
func (nodes Nodes) Holders(blob ztoc.BlobRef) (list Nodes) {
	for _, n := range nodes {
		if n.layer(blob).Complete() {
			list = append(list, n)
		}
	}
	return list
}

// Copies is how many copies of a layer the job's nodes have together. Parts count as fractions.
func (nodes Nodes) Copies(blob ztoc.BlobRef) (copies float64) {
	for _, n := range nodes {
		if n.InJob && blob.Size > 0 {
			copies += min(1, float64(n.layer(blob).Present)/float64(blob.Size))
		}
	}
	return copies
}

// VersionCopies is Copies for the layers of v that are not among own, weighted by size.
func (nodes Nodes) VersionCopies(v Version, own []ztoc.BlobRef) float64 {
	var bytes, size float64
	for _, l := range v.Layers {
		if !slices.Contains(own, l.Blob) {
			bytes, size = bytes+nodes.Copies(l.Blob)*float64(l.Blob.Size), size+float64(l.Blob.Size)
		}
	}
	return bytes / max(size, 1)
}

// Newest lists the versions other than image, the most recent first.
func (nodes Nodes) Newest(image ztoc.Digest) (list []Version) {
	for _, n := range nodes {
		for _, v := range n.Versions {
			i := slices.IndexFunc(list, func(known Version) bool { return known.Digest == v.Digest })
			switch {
			case v.Digest == image:
			case i < 0:
				list = append(list, v)
			default:
				list[i].Profiled = list[i].Profiled || v.Profiled
				if v.Seen.Before(list[i].Seen) {
					list[i].Seen = v.Seen
				}
			}
		}
	}
	slices.SortStableFunc(list, func(a, b Version) int { return b.Seen.Compare(a.Seen) })
	return list
}

// Choose lists the versions in which to look for donors, in the order in which to prefer them. own are the image's layers.
//
// First comes the version of which the job's nodes have most. After a series of rebuilds that is an old one, and the
// newest ones have what changed since.
func (nodes Nodes) Choose(image ztoc.Digest, own []ztoc.BlobRef) []Version {
	type candidate struct {
		Version
		copies  float64
		partial bool // one of its other layers is complete on no node
	}
	var list []candidate
	for _, v := range nodes.Newest(image) {
		c, usable := candidate{Version: v, copies: nodes.VersionCopies(v, own)}, false
		for _, l := range v.Layers {
			if slices.Contains(own, l.Blob) {
				continue
			}
			held := len(nodes.Holders(l.Blob)) > 0
			usable = usable || held || nodes[0].layer(l.Blob).Present > 0
			c.partial = c.partial || !held
		}
		if usable {
			list = append(list, c)
		}
	}
	if len(list) == 0 {
		return nil
	}
	best := slices.MaxFunc(list, func(a, b candidate) int { return cmp.Compare(a.copies, b.copies) }) // the newest of equals
	chosen := []Version{best.Version}
	for _, c := range list {
		if len(chosen) < maxVersions && c.Digest != best.Digest && (best.partial || c.Seen.After(best.Seen)) {
			chosen = append(chosen, c.Version)
		}
	}
	return chosen
}
