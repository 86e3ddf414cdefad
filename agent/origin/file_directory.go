package origin

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/muster-hpc/muster/agent/internal/source/dirimage"
	"github.com/muster-hpc/muster/agent/internal/source/imagefile"
	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// MediaTypeDirectory is that of the layers of a directory.
const MediaTypeDirectory = "application/vnd.muster.directory.v1.raw"

const (
	// listingAnnotation is the digest of FileSource.Listing.
	listingAnnotation = "io.github.muster-hpc.directory.listing"

	// directoryChunk is how much is read at once. It is large because the kernel does not read ahead, and because the small
	// files within it are read in parallel.
	directoryChunk = 2 << 20
)

// A directory is the fileHandle of one listing: all its layers, one after the other.
type directory struct {
	*dirimage.Reader
	digest ztoc.Digest // of the listing
	state  ztoc.Digest // likewise; empty if another process made that
}

func (d directory) source() FileSource { return FileSource{Version: userfile.Version{Size: d.Size()}} }

func (d directory) identity() string { return string(d.digest + d.state) }

func (d directory) open(ctx context.Context, r ztoc.Range) (io.ReadCloser, error) {
	section := io.NewSectionReader(readerAt{ctx, d}, r.Start, r.Len())
	return io.NopCloser(bufio.NewReaderSize(section, int(min(r.Len(), directoryChunk)))), nil
}

// IsDirectory reports whether the image is a directory on a file system.
func (i Image) IsDirectory() bool { return i.Ref.File != "" && i.File != nil && i.File.Listing != nil }

// readListing gives the layers of a directory their entries.
func (i *Image) readListing() {
	var sizes []int64
	for _, l := range i.Layers {
		sizes = append(sizes, l.Size)
	}
	listing := dirimage.NewEncoded(i.File.Listing, ztoc.Digest(i.Annotations[listingAnnotation]), sizes)
	for n := range i.Layers {
		i.Layers[n].Content = Content{Format: ztoc.FormatRaw, Listing: listing, Layer: n}
	}
}

// openDirectory opens a directory that has been resolved as img, without listing it again.
func openDirectory(ctx context.Context, img Image, user *userfile.User) (fileHandle, error) {
	encoded := img.Layers[0].Content.Listing
	listing, err := encoded.Decode()
	if err != nil {
		return nil, err
	}
	dir, err := userfile.OpenDir(ctx, listing.Root, user)
	if err != nil {
		return nil, err
	}
	return directory{dirimage.NewReader(dir, listing), encoded.Digest, ""}, nil
}

// resolveDirectory is Resolve for a directory.
func (f *File) resolveDirectory(ctx context.Context, platform string) (Image, error) {
	dir, err := userfile.OpenDir(ctx, f.ref.File, f.o.User)
	if err != nil {
		return Image{}, err
	}
	img, h, err := f.listDirectory(ctx, dir, platform)
	if err != nil {
		_ = dir.Close()
		return Image{}, err
	}
	f.replace(img, h)
	return img, nil
}

func (f *File) listDirectory(ctx context.Context, dir *userfile.Dir, platform string) (Image, fileHandle, error) {
	list := dirimage.List
	if f.ref.IsLargeFiles() {
		list = dirimage.ListLarge
	}
	listing, kind, err := list(ctx, dir)
	if err != nil {
		return Image{}, nil, err
	}
	if kind == dirimage.Layout {
		return Image{}, nil, usage(f.ref.String(), "an OCI layout", "an OCI layout directory is written oci:"+f.ref.File)
	}
	img, h, err := f.resolveListing(ctx, dir, listing, kind, platform)
	if !errors.Is(err, errOtherDigest) {
		return img, h, err
	}
	earlier, earlierErr := listing.ByChangeTime()
	if earlierErr == nil {
		img, h, earlierErr = f.resolveListing(ctx, dir, earlier, kind, platform)
	}
	if earlierErr != nil {
		return Image{}, nil, err
	}
	return img, h, nil
}

func (f *File) resolveListing(
	ctx context.Context, dir *userfile.Dir, listing *dirimage.Listing, kind dirimage.Kind, platform string,
) (Image, fileHandle, error) {
	encoded, digest, err := listing.Encode()
	if err != nil {
		return Image{}, nil, err
	}
	h := directory{dirimage.NewReader(dir, listing), digest, listing.State()}
	r := fileResolver{f, h, platform, &FileSource{Version: h.source().Version, Layers: map[ztoc.Digest]ztoc.Range{}, Listing: encoded}}
	var run imagefile.Config
	if kind == dirimage.RootFS {
		run, err = imagefile.RootConfig(func(name string, limit int64) ([]byte, error) {
			return h.ReadFile(ctx, strings.TrimPrefix(name, "/"), limit)
		})
	}
	if err != nil {
		return Image{}, nil, err
	}
	img, err := r.directory(ctx, h, listing, run)
	if err != nil {
		return Image{}, nil, err
	}
	img.File = r.source
	img.File.Entries, img.File.Software = listing.Len(), kind != dirimage.Data
	img.File.Location = userfile.Locate(ctx, f.ref.File, f.o.User, listing.Exits...)
	img.readListing()
	return img, h, nil
}

// directory presents a listing as an image.
func (r fileResolver) directory(ctx context.Context, h directory, listing *dirimage.Listing, run imagefile.Config) (Image, error) {
	var layers []userfile.Layer
	for i := range listing.Layers {
		l := listing.Describe(i)
		l.Digest = ztoc.IdentityOf(listing.Identity(i, r.repo.uid()))
		l.Content = io.NewSectionReader(r.repo.whole(ctx, h), h.Layer(i).Start, l.Size)
		layers = append(layers, l)
	}
	describe := func(names []ztoc.Digest) (Image, error) { return r.describeDirectory(ctx, h, names, run) }
	ambiguous := r.repo.o.History != nil && r.repo.o.History.Shared() && listing.InImage()
	if r.repo.identify && !ambiguous {
		return r.byCachedNames(ctx, listing.Root, layers, describe)
	}
	var digests []ztoc.Digest
	for _, l := range layers {
		d, err := r.repo.digestOf(ctx, fmt.Sprint(l.Digest), io.NewSectionReader(l.Content, 0, l.Size))
		if err != nil {
			return Image{}, err
		}
		digests = append(digests, d)
	}
	return describe(digests)
}

func (r fileResolver) describeDirectory(ctx context.Context, h directory, digests []ztoc.Digest, run imagefile.Config) (Image, error) {
	var layers []jsonDescriptor
	clear(r.source.Layers)
	for i, d := range digests {
		r.source.Layers[d] = h.Layer(i)
		layers = append(layers, Descriptor{MediaType: MediaTypeDirectory, Digest: d, Size: h.Layer(i).Len()}.json())
	}
	config, err := json.Marshal(map[string]any{"config": run, "rootfs": map[string]any{"type": "layers", "diff_ids": digests}})
	if err != nil {
		return Image{}, err
	}
	return r.assemble(ctx, config, layers, map[string]string{listingAnnotation: string(h.digest)})
}
