package reuse

import (
	"path"
	"slices"
	"sort"

	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// profileGap is the largest gap between two files of a profile that is included with them, in bytes.
const profileGap = 32 << 10

// A file is the content of a regular file in a decompressed layer.
type file struct {
	ztoc.Range
	layer int
	name  string
}

// TranslateProfile carries the startup profile of an earlier version over to an image, by path. Both are given by their
// layers' indexes; those of the earlier one may be nil. The result is empty if less than half of the profile still exists:
// a guess is then better.
func TranslateProfile(p lazyfs.Profile, earlier, image []*ztoc.Ztoc) lazyfs.Profile {
	var byPath map[string]file
	listed := map[int][]file{}
	var out lazyfs.Profile
	var found int64
	add := func(layer int, start, end int64) {
		if n := len(out.Ranges); n > 0 {
			if last := &out.Ranges[n-1]; last.Layer == layer && start >= last.End && start <= last.End+profileGap {
				last.End = end
				return
			}
		}
		out.Ranges = append(out.Ranges, lazyfs.ProfileRange{Layer: layer, Start: start, End: end})
	}
	var total int64
	for _, r := range p.Ranges {
		if r.Layer >= len(earlier) || earlier[r.Layer] == nil {
			continue
		}
		if same := indexOf(image, earlier[r.Layer]); same >= 0 {
			add(same, r.Start, r.End)
			found, total = found+r.End-r.Start, total+r.End-r.Start
			continue
		}
		if byPath == nil {
			byPath = changedFiles(earlier, image)
		}
		files, ok := listed[r.Layer]
		if !ok {
			files, _ = filesOf(earlier[r.Layer], r.Layer)
			listed[r.Layer] = files
		}
		for _, old := range files[sort.Search(len(files), func(i int) bool { return files[i].End > r.Start }):] {
			read := old.Intersect(ztoc.Range{Start: r.Start, End: r.End})
			if read.Empty() {
				break
			}
			total += read.Len()
			now, ok := byPath[old.name]
			if !ok {
				continue
			}
			found += read.Len()
			moved := ztoc.Range{Start: now.Start + read.Start - old.Start, End: now.Start + read.End - old.Start}
			if read.End == old.End { // it may have grown
				moved.End = now.End
			}
			moved = moved.Intersect(now.Range)
			if !moved.Empty() {
				add(now.layer, moved.Start, moved.End)
			}
		}
	}
	if 2*found < total {
		return lazyfs.Profile{}
	}
	return lazyfs.Profile{}.Merge(out)
}

// indexOf returns the position of the layer that has the same offsets as z, or -1.
func indexOf(layers []*ztoc.Ztoc, z *ztoc.Ztoc) int {
	return slices.IndexFunc(layers, func(l *ztoc.Ztoc) bool { return l != nil && l.Blob == z.Blob && l.Format == z.Format })
}

// changedFiles returns the topmost file at each path in the layers that the earlier version lacks.
func changedFiles(earlier, image []*ztoc.Ztoc) map[string]file {
	byPath := map[string]file{}
	for i, z := range image {
		if indexOf(earlier, z) >= 0 {
			continue
		}
		files, links := filesOf(z, i)
		for _, f := range files {
			byPath[f.name] = f
		}
		for name, target := range links {
			if f, ok := byPath[target]; ok {
				byPath[name] = f
			}
		}
	}
	return byPath
}

// filesOf lists a layer's files by offset, and its hard links. A damaged index has none: a profile is only a hint.
func filesOf(z *ztoc.Ztoc, layer int) (files []file, links map[string]string) {
	entries, _ := z.Entries()
	links = map[string]string{}
	for _, e := range entries {
		switch {
		case e.Type == ztoc.TypeHardlink:
			links[path.Clean("/"+e.Name)] = path.Clean("/" + e.Linkname)
		case e.Type == ztoc.TypeReg && e.Size > 0 && e.Sparse == nil:
			files = append(files, file{ztoc.Range{Start: e.Offset, End: e.Offset + e.Size}, layer, path.Clean("/" + e.Name)})
		}
	}
	sort.SliceStable(files, func(i, j int) bool { return files[i].Start < files[j].Start })
	return files, links
}

// Startup returns the ranges of the plan's layers and donors from which a profile is read, by blob. layers are the image's
// indexes, and donors those of p.Donors.
func (p *Plan) Startup(profile lazyfs.Profile, layers, donors []*ztoc.Ztoc) map[ztoc.Digest][]ztoc.Range {
	content := map[*ztoc.Ztoc][]ztoc.Range{}
	for _, r := range profile.Ranges {
		if r.Layer >= len(layers) || layers[r.Layer] == nil {
			continue
		}
		z := layers[r.Layer]
		if l := p.Layer(ztoc.BlobRef{Digest: z.Blob, Size: z.BlobSize}); l != nil {
			matched, rest := l.Split(ztoc.Range{Start: r.Start, End: r.End})
			content[z] = append(content[z], rest...)
			for _, m := range matched {
				content[donors[m.Donor]] = append(content[donors[m.Donor]], m.InDonor(m.Range))
			}
		}
	}
	startup := map[ztoc.Digest][]ztoc.Range{}
	for _, part := range p.Parts() {
		for z, list := range content {
			if z.Blob == part.Blob.Digest {
				startup[z.Blob] = interval.Union(append(startup[z.Blob], spanRanges(z, list, part.Includes)...))
			}
		}
	}
	return startup
}
