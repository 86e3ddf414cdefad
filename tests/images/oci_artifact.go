package images

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"

	godigest "github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

// An ArtifactLayer is a blob for WriteArtifact.
type ArtifactLayer struct {
	MediaType   string
	Annotations map[string]string
	Content     io.Reader
}

// WriteArtifact writes an OCI layout with one manifest, tagged latest, whose blobs are stored exactly as given.
func WriteArtifact(dir string, config ArtifactLayer, layers ...ArtifactLayer) error {
	blobs := filepath.Join(dir, "blobs", "sha256")
	errs := []error{os.MkdirAll(blobs, 0o755)}
	put := func(l ArtifactLayer) ocispec.Descriptor {
		d := ocispec.Descriptor{MediaType: l.MediaType, Annotations: l.Annotations}
		f, err := os.Create(filepath.Join(blobs, "new"))
		if err == nil {
			sum := godigest.SHA256.Digester()
			d.Size, err = io.Copy(io.MultiWriter(f, sum.Hash()), l.Content)
			d.Digest = sum.Digest()
			errs = append(errs, f.Close(), os.Rename(f.Name(), filepath.Join(blobs, d.Digest.Encoded())))
		}
		errs = append(errs, err)
		return d
	}
	encode := func(v any) []byte {
		b, err := json.Marshal(v)
		errs = append(errs, err)
		return b
	}
	m := ocispec.Manifest{MediaType: ocispec.MediaTypeImageManifest, Config: put(config)}
	m.SchemaVersion = 2
	for _, l := range layers {
		m.Layers = append(m.Layers, put(l))
	}
	top := put(ArtifactLayer{m.MediaType, map[string]string{ocispec.AnnotationRefName: "latest"}, bytes.NewReader(encode(m))})
	index := encode(ocispec.Index{Versioned: m.Versioned, Manifests: []ocispec.Descriptor{top}})
	return errors.Join(append(errs,
		os.WriteFile(filepath.Join(dir, "index.json"), index, 0o644),
		os.WriteFile(filepath.Join(dir, "oci-layout"), []byte(`{"imageLayoutVersion":"1.0.0"}`), 0o644))...)
}
