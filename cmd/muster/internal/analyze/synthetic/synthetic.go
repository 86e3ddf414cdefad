// Package synthetic builds the images that the demo, studies and measurements generate.
package synthetic

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"runtime"

	"github.com/opencontainers/go-digest"
	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A Layer is a gzipped tar archive. Its first error is returned by Close.
type Layer struct {
	Packed, Unpacked Sum

	zip *gzip.Writer
	tar *tar.Writer
	err error
}

// A Sum is the size and digest of what has been written so far.
type Sum struct {
	digest.Digester
	Size int64
}

func (s *Sum) Write(p []byte) (int, error) {
	s.Size += int64(len(p))
	return s.Hash().Write(p)
}

// NewLayer writes a layer to w, at a valid gzip level.
func NewLayer(w io.Writer, level int) *Layer {
	l := &Layer{Packed: Sum{Digester: digest.SHA256.Digester()}, Unpacked: Sum{Digester: digest.SHA256.Digester()}}
	l.zip, _ = gzip.NewWriterLevel(io.MultiWriter(w, &l.Packed), level)
	l.tar = tar.NewWriter(io.MultiWriter(l.zip, &l.Unpacked))
	return l
}

// Add writes a file, after which Packed includes it. It reports whether the layer is still free of errors.
func (l *Layer) Add(name string, mode int64, data []byte) bool {
	if l.err == nil {
		headerErr := l.tar.WriteHeader(&tar.Header{Name: name, Mode: mode, Size: int64(len(data))})
		_, err := l.tar.Write(data)
		l.err = errors.Join(headerErr, err, l.zip.Flush())
	}
	return l.err == nil
}

// Close completes the layer.
func (l *Layer) Close() error { return errors.Join(l.err, l.tar.Close(), l.zip.Close()) }

// Push uploads an image for this machine under the repository's tag, and returns the total size of its n layers.
func Push(ctx context.Context, repo origin.Repository, run oci.ImageConfig, n int, fill func(i int, l *Layer)) (packed, unpacked int64, err error) {
	upload := func(mediaType string, d digest.Digest, size int64, content io.ReaderAt) (oci.Descriptor, error) {
		open := func() (io.ReadCloser, error) { return io.NopCloser(io.NewSectionReader(content, 0, size)), nil }
		return oci.Descriptor{MediaType: mediaType, Digest: d, Size: size}, repo.PushBlob(ctx, ztoc.BlobRef{Digest: ztoc.Digest(d), Size: size}, open)
	}
	image := oci.Image{Platform: oci.Platform{OS: "linux", Architecture: runtime.GOARCH}, Config: run, RootFS: oci.RootFS{Type: "layers"}}
	manifest := oci.Manifest{MediaType: oci.MediaTypeImageManifest, Layers: make([]oci.Descriptor, n)}
	manifest.SchemaVersion = 2
	for i := range n {
		f, err := os.CreateTemp("", "muster-layer-")
		if err != nil {
			return 0, 0, err
		}
		l := NewLayer(f, gzip.BestSpeed)
		if err = os.Remove(f.Name()); err == nil {
			fill(i, l)
			err = l.Close()
		}
		if err == nil {
			manifest.Layers[i], err = upload(oci.MediaTypeImageLayerGzip, l.Packed.Digest(), l.Packed.Size, f)
		}
		if err = errors.Join(err, f.Close()); err != nil {
			return 0, 0, err
		}
		image.RootFS.DiffIDs = append(image.RootFS.DiffIDs, l.Unpacked.Digest())
		packed, unpacked = packed+l.Packed.Size, unpacked+l.Unpacked.Size
	}
	config, _ := json.Marshal(image) // only strings and numbers
	if manifest.Config, err = upload(oci.MediaTypeImageConfig, digest.FromBytes(config), int64(len(config)), bytes.NewReader(config)); err != nil {
		return 0, 0, err
	}
	body, _ := json.Marshal(manifest)
	_, err = repo.PushManifest(ctx, oci.MediaTypeImageManifest, body, repo.Reference().Tag)
	return packed, unpacked, err
}
