package estimate

import (
	"context"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/ztoc"
)

// An Opener opens the repository of an image reference.
type Opener func(ref string) (origin.Repository, error)

// Images returns the layers of images that are given by reference or by sizes. Only manifests are fetched.
func (open Opener) Images(ctx context.Context, args []string, platform string) (images []costmodel.Image, err error) {
	images = make([]costmodel.Image, len(args))
	for i, arg := range args {
		if isSizes(arg) {
			images[i], err = parseSizes(arg)
		} else {
			images[i], err = resolve(ctx, open, arg, platform)
		}
		if err != nil {
			return nil, err
		}
	}
	return images, nil
}

func resolve(ctx context.Context, repository Opener, ref, platform string) (costmodel.Image, error) {
	img := costmodel.Image{Name: ref}
	repo, err := repository(ref)
	if err != nil {
		return img, err
	}
	if repo.Reference().File != "" { // only sizes are needed, so no layer is read
		file := origin.OpenFile(repo.Reference(), origin.FileOptions{Identify: true, SizesOnly: true})
		defer file.Close()
		repo = file
	}
	found, err := repo.Resolve(ctx, platform)
	if err != nil {
		return img, open.SuggestDirectory(ref, err)
	}
	for _, l := range found.Layers {
		if l.Size <= 0 {
			return img, input.Errorf("%s: the manifest gives no size for layer %.19s; give sizes instead, such as 30MB+900MB", ref, l.Digest)
		}
	}
	return Describe(ref, found), nil
}

// apparentSize returns the size of a layer, with the holes of a directory's sparse files: such a file may be a placeholder
// for a model that has not been downloaded yet.
func apparentSize(l origin.Descriptor) float64 {
	if l.Content.Listing == nil {
		return float64(l.Size)
	}
	listing, err := l.Content.Listing.Decode()
	if err != nil {
		return float64(l.Size)
	}
	var size float64
	for _, e := range listing.Entries(l.Content.Layer) {
		size += float64(e.Size)
	}
	return max(size, float64(l.Size))
}

// Describe returns the cost model's description of an image. It records where the image is stored, which determines how a
// job gets the image without muster.
func Describe(name string, found origin.Image) costmodel.Image {
	img := costmodel.Image{Name: name}
	for _, l := range found.Layers {
		if l.Size > 0 {
			img.Layers = append(img.Layers, costmodel.Layer{Name: string(l.Digest), Bytes: apparentSize(l)})
		}
	}
	isSquashfs := func(l origin.Descriptor) bool { return l.Content.Format == ztoc.FormatSquashfs }
	switch {
	case found.IsDirectory():
		img.Directory = &costmodel.Directory{Files: found.File.Entries, Software: found.File.Software}
	case !found.Ref.IsLocal():
	case slices.ContainsFunc(found.Layers, isSquashfs):
		img.File = costmodel.MountedFile
	default:
		img.File = costmodel.UnpackedFile
	}
	return img
}

// registryOf is empty for sizes and local images.
func registryOf(arg string) string {
	ref, err := origin.ParseReference(arg)
	if err != nil || isSizes(arg) {
		return ""
	}
	return costmodel.Registry(ref.Registry)
}

var sizesPattern = sync.OnceValue(func() *regexp.Regexp {
	const layer = `\s*(\d+\s*x\s*)?[\d.,]*\d\.?\s*([kmgtp]i?)?b?(@[\w.-]+)?\s*`
	return regexp.MustCompile(`(?i)^([\w./:-]+=)?` + layer + `(\+` + layer + `)*$`)
})

func isSizes(arg string) bool { return sizesPattern().MatchString(arg) }

// imageName returns the name that an argument's image has in an estimate.
func imageName(arg string) string {
	if isSizes(arg) {
		arg, _, _ = strings.Cut(arg, "=")
	}
	return arg
}

const maxLayers = 10_000

// parseSizes reads [NAME=][COUNTx]SIZE[@LABEL]+…
func parseSizes(arg string) (img costmodel.Image, err error) {
	img.Name, _, _ = strings.Cut(arg, "=")
	for part := range strings.SplitSeq(strings.TrimPrefix(arg, img.Name+"="), "+") {
		text, label, _ := strings.Cut(strings.TrimSpace(part), "@")
		n := 1
		if i := strings.IndexAny(text, "xX"); i >= 0 {
			n, _ = strconv.Atoi(strings.TrimSpace(text[:i]))
			text = text[i+1:]
		}
		size, err := units.ParseSize(text)
		switch _, unit := units.Split(text); {
		case err != nil:
			return img, input.Errorf("size %s: %v", arg, err)
		case unit == "" || size < 1:
			return img, input.Errorf("%s: a size needs a unit and must be more than 0, as in 12MB, 16x12MB or 30MB+1.5GiB", arg)
		case n < 1 || n > maxLayers-len(img.Layers):
			return img, input.Errorf("%s: an image has 1 to %d layers", arg, maxLayers)
		case label != "" && n > 1:
			return img, input.Errorf("%s: a label names one layer, not %d", arg, n)
		}
		for range n {
			name := "@" + label
			if label == "" {
				name = img.Name + " " + strconv.Itoa(len(img.Layers))
			}
			img.Layers = append(img.Layers, costmodel.Layer{Name: name, Bytes: math.Round(size)})
		}
	}
	return img, nil
}
