package dirimage

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// Each layer costs every node a few files and two of a job's 4,096 blobs. The sizes double until the counts are met.
const (
	minAlone = 8 << 20 // from this size on, a file is a layer of its own
	maxAlone = 768
	minPack  = 1 << 20 // the average size of a pack
	maxPacks = 256
)

// arrange deals entries to layers. The large files come first, because an access token names only the first layers.
func arrange(root string, entries []Entry) (*Listing, error) {
	return arrangeBy(root, entries, func(e Entry) int64 { return e.ModTime })
}

// ByChangeTime returns the listing as release 0.1.0 arranged it, for references that are pinned to its digest.
func (l *Listing) ByChangeTime() (*Listing, error) {
	entries := append(slices.Concat(l.Layers...), l.Rest...)
	slices.SortFunc(entries, func(a, b Entry) int { return strings.Compare(a.Name, b.Name) })
	earlier, err := arrangeBy(l.Root, entries, func(e Entry) int64 { return e.ChangeTime })
	if err == nil {
		earlier.Exits = l.Exits
	}
	return earlier, err
}

func arrangeBy(root string, entries []Entry, written func(Entry) int64) (*Listing, error) {
	l := &Listing{Root: root}
	var files []Entry
	var total int64
	for _, e := range entries {
		if !e.hasData() {
			l.Rest = append(l.Rest, e)
			continue
		}
		if e.dataSize() > MaxSize-total {
			return nil, fmt.Errorf("%w: a directory may hold at most %d TiB", ztoc.ErrTooLarge, MaxSize>>40)
		}
		files, total = append(files, e), total+e.dataSize()
	}
	for alone := int64(minAlone); ; alone *= 2 {
		var small []Entry
		l.Layers = nil
		for i, e := range files {
			if e.dataSize() >= alone {
				l.Layers = append(l.Layers, files[i:i+1])
			} else {
				small = append(small, e)
			}
		}
		if len(l.Layers) <= maxAlone {
			l.Layers = append(l.Layers, pack(small, written)...)
			break
		}
	}
	if len(l.Layers) == 0 {
		l.Layers = [][]Entry{nil}
	}
	return l, nil
}

// pack groups small files so that a change affects few packs. Files are ordered by the second of their last write, so
// new ones go to the end, those that were made together stay together, and chmod moves none. Whether a pack ends after a
// file depends on nothing but that file's name and size.
func pack(files []Entry, written func(Entry) int64) [][]Entry {
	second := func(e Entry) int64 { return written(e) / int64(time.Second) }
	slices.SortFunc(files, func(a, b Entry) int {
		return cmp.Or(cmp.Compare(second(a), second(b)), strings.Compare(a.Name, b.Name))
	})
	hashes := make([]uint64, len(files))
	for i, e := range files {
		sum := sha256.Sum256([]byte(e.Name))
		hashes[i] = binary.LittleEndian.Uint64(sum[:])
	}
	for average := uint64(minPack); ; average *= 2 {
		var packs [][]Entry
		first := 0
		for i, e := range files {
			if hashes[i]%average < uint64(e.dataSize()) || i == len(files)-1 {
				packs, first = append(packs, files[first:i+1]), i+1
			}
		}
		if len(packs) <= maxPacks {
			return packs
		}
	}
}
