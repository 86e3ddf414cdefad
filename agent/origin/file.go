package origin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// ErrFileChanged reports that an image file was modified after it was opened. Such an error is also ErrDigest.
var ErrFileChanged = userfile.ErrChanged

// FileOptions configure OpenFile. The zero value reads with the permissions of the process and caches nothing.
type FileOptions struct {
	// User is whose permissions apply.
	User *userfile.User
	// Import returns the digest of a layer and may cache the layer. It need not read a layer whose key it has seen:
	// the key changes with the file and the user.
	Import func(ctx context.Context, key string, layer *io.SectionReader) (ztoc.Digest, error)
	// Resolved supplies the image to Blob if another process or node has resolved it.
	Resolved func(context.Context) (Image, error)
}

// A FileSource records which version of a file an image was resolved from, and where in it the layers are.
type FileSource struct {
	Version userfile.Version
	Layers  map[ztoc.Digest]ztoc.Range
}

// A File is the read-only Repository of a squashfs, a SIF or an image archive.
//
// Resolve computes the digest of every layer from the file's bytes and trusts none that an archive states. So, unlike
// a registry, a file cannot name a cached layer that its user does not already have.
type File struct {
	ref      Reference
	o        FileOptions
	resolved atomic.Pointer[Image]
	read     atomic.Int64
}

var _ Repository = (*File)(nil)

// OpenFile returns the repository of ref.File. The file is opened anew by each call that reads it.
func OpenFile(ref Reference, o FileOptions) *File { return &File{ref: ref, o: o} }

// Configured reports whether the repository was opened with any options.
func (f *File) Configured() bool { return f.o.User != nil || f.o.Import != nil || f.o.Resolved != nil }

func (f *File) digestOf(ctx context.Context, key string, layer *io.SectionReader) (ztoc.Digest, error) {
	if f.o.Import != nil {
		return f.o.Import(ctx, key, layer)
	}
	h := newHash()
	_, err := io.CopyBuffer(h, layer, make([]byte, 1<<20))
	return h.digest(), err
}

// BytesRead returns how many bytes have been read from the file system.
func (f *File) BytesRead() int64 { return f.read.Load() }

// An openedFile counts what is read, and returns this package's errors.
type openedFile struct {
	*userfile.File
	repo *File
}

func (o openedFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := o.File.ReadAt(p, off)
	o.repo.read.Add(int64(n))
	return n, o.repo.classify(err)
}

func (f *File) open(ctx context.Context) (openedFile, error) {
	file, err := userfile.Open(ctx, f.ref.File, f.o.User)
	return openedFile{file, f}, f.classify(err)
}

// classify adds the image's name and a sentinel to err. It never uses ErrUnreachable, which would make callers fall
// back on a cached version of a file that could not be checked.
func (f *File) classify(err error) error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*Error](err); ok && e.Err != ErrProtocol && e.Err != ErrUnreachable {
		return imageError(f.ref, "", e)
	} else if ok {
		err = fmt.Errorf("%w: %s", ztoc.ErrInvalid, e.Message)
	}
	e := &Error{Image: f.ref.String(), Message: strings.TrimPrefix(clean(err.Error()), ErrUnsupported.Error()+": ")}
	switch {
	case errors.Is(err, ErrFileChanged):
		e.Err, e.Cause, e.Next = ErrDigest, err, "start again when the file is no longer being written"
	case errors.Is(err, ErrDigest):
		e.Err, e.Next = ErrDigest, "save or copy the archive again"
		e.Message = strings.TrimPrefix(e.Message, ErrDigest.Error()+": ")
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR):
		e.Err, e.Next = ErrNotFound, "check the path; a job needs the file on a file system that all its nodes share"
	case errors.Is(err, fs.ErrPermission):
		e.Err, e.Next = ErrUnauthorized, "check the permissions of the file and its directories"
	case errors.Is(err, userfile.ErrNotRegular):
		e.Err, e.Next = ErrUsage, "an OCI layout directory is written oci:"+f.ref.File
	case errors.Is(err, ztoc.ErrInvalid), errors.Is(err, ErrProtocol):
		e.Err, e.Next = ErrUnsupported, "check that the file was written or copied completely"
	case errors.Is(err, ztoc.ErrUnsupported), errors.Is(err, ErrUnsupported):
		e.Err, e.Next = ErrUnsupported, "docs/images.md lists the supported formats"
	default:
		return err
	}
	return e
}

// image returns the image as it was first resolved, here or elsewhere.
func (f *File) image(ctx context.Context) (Image, error) {
	if img := f.resolved.Load(); img != nil {
		return *img, nil
	}
	if f.o.Resolved == nil {
		return f.Resolve(ctx, "")
	}
	img, err := f.o.Resolved(ctx)
	if err == nil {
		f.resolved.Store(&img)
	}
	return img, err
}

func (f *File) locate(ctx context.Context, d ztoc.Digest) (ztoc.Range, userfile.Version, error) {
	img, err := f.image(ctx)
	if err == nil && img.File != nil {
		if at, ok := img.File.Layers[d]; ok {
			return at, img.File.Version, nil
		}
	}
	if err == nil {
		err = &Error{Op: "blob " + string(d), Image: f.ref.String(), Err: ErrNotFound}
	}
	return ztoc.Range{}, userfile.Version{}, err
}

// Blob reads a range of a layer. It fails with ErrFileChanged unless the file is the version that was resolved.
func (f *File) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	at, version, err := f.locate(ctx, d)
	if err != nil {
		return nil, err
	}
	if r == (ztoc.Range{}) {
		r.End = at.Len()
	}
	if r.Start < 0 || r.End < r.Start || r.End > at.Len() {
		return nil, usage(r.String(), "not a range of a blob", "")
	}
	file, err := f.open(ctx)
	if err != nil {
		return nil, err
	}
	if file.Version() != version {
		file.Close()
		return nil, f.classify(ErrFileChanged)
	}
	return section{io.NewSectionReader(file, at.Start+r.Start, r.Len()), file}, nil
}

// BlobSize returns the size of a layer.
func (f *File) BlobSize(ctx context.Context, d ztoc.Digest) (int64, error) {
	at, _, err := f.locate(ctx, d)
	return at.Len(), err
}

// Manifest returns the manifest of the one image that the reference selects.
func (f *File) Manifest(ctx context.Context, target string) (Manifest, error) {
	img, err := f.image(ctx)
	if err == nil && target != f.ref.Tag && target != string(img.Digest) {
		err = &Error{Op: "manifest " + clean(target), Image: f.ref.String(), Err: ErrNotFound}
	}
	return Manifest{MediaType: img.MediaType, Digest: img.Digest, Body: img.Manifest}, err
}

// Reference returns the reference that the repository was opened with.
func (f *File) Reference() Reference { return f.ref }

// RangesIgnored is always false.
func (f *File) RangesIgnored() bool { return false }

// Referrers is always empty.
func (f *File) Referrers(context.Context, ztoc.Digest, string) (Referrers, error) {
	return Referrers{Reason: "an image file is read whole on first use"}, nil
}

// Tags is always empty.
func (f *File) Tags(context.Context) ([]string, error) { return nil, nil }

// Digest is not supported: only Resolve can tell whether a cached Image, with its FileSource, is current.
func (f *File) Digest(context.Context, string) (ztoc.Digest, error) {
	return "", f.unsupported("digest lookup")
}

// PullToken is not supported.
func (f *File) PullToken(context.Context, ztoc.Digest) (Credential, error) {
	return Credential{}, f.unsupported("token")
}

// PushBlob is not supported.
func (f *File) PushBlob(context.Context, ztoc.BlobRef, func() (io.ReadCloser, error)) error {
	return f.unsupported("push")
}

// PushManifest is not supported.
func (f *File) PushManifest(context.Context, string, []byte, string) (ztoc.Digest, error) {
	return "", f.unsupported("push")
}

func (f *File) unsupported(op string) error {
	return &Error{Op: op, Image: f.ref.String(), Message: "an image file is not a registry", Err: ErrUnsupported}
}
