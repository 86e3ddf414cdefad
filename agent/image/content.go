package image

import (
	"fmt"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/internal/imagefile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// buildIndex builds the index of a layer from all its bytes. Only a squashfs needs blob, for its metadata.
func buildIndex(l origin.Descriptor, stream io.Reader, blob io.ReaderAt, o ztoc.BuildOptions) (*ztoc.Ztoc, error) {
	switch l.Content.Format {
	case ztoc.FormatRaw:
		return ztoc.BuildRaw(stream, l.Size, o)
	case ztoc.FormatSquashfs:
		if blob == nil {
			return nil, fmt.Errorf("%w: indexing a squashfs needs random access", ztoc.ErrUnsupported)
		}
		root, _, err := imagefile.OpenRoot(io.NewSectionReader(blob, 0, l.Size))
		if err != nil {
			return nil, err
		}
		return root.Build(stream, o)
	}
	z, _, err := ztoc.Build(stream, o)
	return z, err
}

// interprets reports whether z reads its blob the way the manifest of l asks for. The same blob may be a tar layer in
// one manifest and a plain file in another.
func interprets(z *ztoc.Ztoc, l origin.Descriptor) bool {
	if z.Format == ztoc.FormatRaw || z.Format == ztoc.FormatSquashfs {
		return z.Format == l.Content.Format
	}
	return l.Content.Format == 0
}

// alternateKey names the index of l when the usual key holds another interpretation of its blob.
func alternateKey(l origin.Descriptor) string {
	return ztocKey(l.Digest, fmt.Sprint("format ", uint8(l.Content.Format)))
}

// builtKey returns the key for an index of l that was built on this node.
func (o *opener) builtKey(l origin.Descriptor) string {
	key := ztocKey(l.Digest, "")
	if z, _, err := o.mapZtoc(key); err == nil && !interprets(z, l) {
		return alternateKey(l)
	}
	return key
}

// rawEntries returns the one file of a raw layer.
func (v *view) rawEntries() ([]ztoc.Entry, error) {
	return []ztoc.Entry{{Name: v.content.Name, Mode: v.content.Mode, Size: v.report.Size, ModTime: time.Unix(0, 0)}}, nil
}
