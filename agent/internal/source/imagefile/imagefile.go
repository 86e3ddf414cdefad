// Package imagefile understands the formats in which users keep images as files: squashfs, SIF and tar archives.
// It finds the parts of a file and what the file says about running it. Its input is untrusted.
package imagefile

import (
	"bytes"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/ztoc"
)

// A Format is a kind of image file.
type Format int

// The formats.
const (
	Squashfs Format = iota + 1
	SIF
	Tar
)

// Detect determines the format from the first bytes of a file.
func Detect(r *io.SectionReader) (Format, error) {
	format, _, err := detect(r)
	return format, err
}

// detect also returns the offset of a bare squashfs, before which Singularity 2.4 to 2.6 put a "#!" line.
func detect(r *io.SectionReader) (Format, int64, error) {
	head := make([]byte, 512)
	if _, err := r.ReadAt(head, 0); err != nil && err != io.EOF {
		return 0, 0, err
	}
	has := func(offset int, magic string) bool { return bytes.HasPrefix(head[offset:], []byte(magic)) }
	secondLine := bytes.IndexByte(head, '\n') + 1
	switch {
	case has(0, "hsqs"):
		return Squashfs, 0, nil
	case has(0, "#!") && has(secondLine, "hsqs"):
		return Squashfs, int64(secondLine), nil
	case has(32, "SIF_MAGIC"):
		return SIF, 0, nil
	case has(257, "ustar"):
		return Tar, 0, nil
	case has(0, "\x1f\x8b"), has(0, "\x28\xb5\x2f\xfd"), has(0, "\xfd7zXZ"), has(0, "BZh"):
		return 0, 0, unsupported("the file is compressed as a whole; decompress it first")
	}
	return 0, 0, unsupported("not a squashfs, a SIF or an image archive")
}

// OpenRoot opens the root file system of a squashfs or SIF file. arch is empty if the file does not state it.
func OpenRoot(r *io.SectionReader) (root *ztoc.Squashfs, arch string, err error) {
	format, offset, err := detect(r)
	if format == SIF {
		offset, arch, err = systemPartition(r)
	}
	if err != nil {
		return nil, "", err
	}
	root, err = ztoc.OpenSquashfs(r, r.Size(), offset)
	return root, arch, err
}

func unsupported(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ztoc.ErrUnsupported, fmt.Errorf(format, args...))
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ztoc.ErrInvalid, fmt.Errorf(format, args...))
}
