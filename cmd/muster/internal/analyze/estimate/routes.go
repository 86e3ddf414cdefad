package estimate

import (
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/jobspec"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// useOf returns how the job uses an image. The images on the command line stand for those of the job file, in order.
func (r *Request) useOf(ref string) jobspec.Image {
	if r.Job == nil {
		return jobspec.Image{}
	}
	uses := r.Job.Uses()
	i := slices.IndexFunc(uses, func(i jobspec.Image) bool { return i.Ref == ref })
	if i < 0 {
		i = slices.Index(r.Refs, ref)
	}
	if i < 0 || i >= len(uses) {
		return jobspec.Image{}
	}
	use, sized := uses[i], r.sized.Uses()
	if k := slices.IndexFunc(sized, func(i jobspec.Image) bool { return i.Ref == use.Ref }); k >= 0 {
		use = sized[k]
	}
	if use.Ref != ref && len(r.Refs) < len(uses) { // It stands for several images, which may be on different nodes.
		use.Nodes = 0
	}
	return use
}

// nameEqualSizes names the sizes that repeat an earlier one, but stand for another of the job's images.
func (r *Request) nameEqualSizes() {
	if r.Job == nil {
		return
	}
	for i, ref := range r.Refs[:min(len(r.Refs), len(r.Job.Uses()))] {
		if isSizes(ref) && imageName(ref) == ref && slices.Index(r.Refs, ref) < i {
			r.Refs[i] = fmt.Sprintf("image%d=%s", i+1, ref)
		}
	}
}

// HostsOf returns the number of hosts that need an image.
func (r *Request) HostsOf(ref string) int {
	if nodes := r.useOf(ref).Nodes; nodes > 0 {
		return (nodes*r.Hosts + r.sized.Nodes - 1) / r.sized.Nodes
	}
	return r.Hosts
}

// withRoutes returns the images with the routes that the job file gives them.
func (r *Request) withRoutes(images []costmodel.Image) []costmodel.Image {
	refs := map[string]string{}
	for _, ref := range r.Refs {
		refs[imageName(ref)] = ref
	}
	images = slices.Clone(images)
	for i := range images {
		img := &images[i]
		if img.Directory != nil {
			continue
		}
		use := r.useOf(refs[img.Name])
		img.Use = costmodel.Use{ReadWhole: use.ReadWhole, Repeats: use.Repeats}
		if img.File == "" {
			img.Use.PullsPerNode = use.PullsPerNode
		}
		switch {
		case img.File != "":
		case use.Route == jobspec.Converted && use.IsDownload():
			img.Use.Conversion = costmodel.DownloadedInJob
		case use.Route == jobspec.Converted:
			img.Use.Conversion = costmodel.ConvertedInJob
		case use.Route == jobspec.SharedFile && isSizes(refs[img.Name]):
			img.File = costmodel.MountedFile
		case use.Route != jobspec.EachNodePulls:
			img.Use.Conversion = costmodel.ConvertedEarlier
		default:
			img.Use.ReadWhole, img.Use.Compresses = use.IsUnpacked(), use.IsCompressed()
		}
	}
	return images
}

// conversionCaveat states an assumption that no range covers, because a manifest does not show an image's content.
const conversionCaveat = "It is assumed to hold software; data that does not compress can convert several times faster than shown."

// routeNotes say how the images reach the nodes without muster, unless every node pulls each once.
func (r *Request) routeNotes(images []costmodel.Image) (notes []string) {
	add := func(note string) {
		if !slices.Contains(notes, note) {
			notes = append(notes, note)
		}
	}
	if r.Job != nil && len(r.Refs) < len(r.Job.Uses()) {
		add(fmt.Sprintf("The job uses %d images, and the estimate covers %d; give an image or a size for each.", len(r.Job.Uses()), len(r.Refs)))
	}
	if r.Job != nil && len(r.Job.Uses()) == 0 {
		add("No container was found in the job file, so the image is assumed to be needed on every node.")
	}
	for _, ref := range r.Refs {
		if hosts := r.HostsOf(ref); hosts < r.Hosts {
			add(fmt.Sprintf("%s is needed on %d of the %d nodes. The others are assumed to wait, which 'muster report' may not count.", ref, hosts, r.Hosts))
			if len(r.Refs) > 1 {
				add("The images are assumed to be pulled one after another. If no node needs several, the wait is only that of the slowest.")
			}
		}
	}
	for _, img := range images {
		switch img.Use.Conversion {
		case costmodel.ConvertedInJob:
			add("The script pulls on one node and converts the image to a file. " + conversionCaveat + " With muster, the job would start the image itself.")
		case costmodel.DownloadedInJob:
			add("The script downloads a file on one node. With muster, the job would start the image itself.")
		case costmodel.ConvertedEarlier:
			add("The image is assumed to be converted to a file before the job; that pull is not counted.")
		}
		if img.Directory == nil && !img.EachNodePulls() {
			what := "an image file"
			if img.Use.ReadWhole {
				what = "a whole image file"
			}
			add("Without muster, every node reads " + what + " from the shared file system. " +
				"The result depends on the total rate of that file system (--shared-fs).")
		}
		if img.Use.Compresses {
			add("Without muster, every node that pulls the image also converts it to a file. " + conversionCaveat)
		}
		if img.Use.PullsPerNode > 1 {
			add(fmt.Sprintf("Without muster, each of a node's %d tasks pulls %s by itself.", img.Use.PullsPerNode, img.Name))
		}
		if img.Use.Repeats > 0 {
			add(fmt.Sprintf("Pyxis unpacks %s again for %s; --container-name would avoid that.", img.Name, units.Count(img.Use.Repeats, "further step")))
		}
	}
	return notes
}
