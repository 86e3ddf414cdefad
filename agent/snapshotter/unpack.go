package snapshotter

import (
	"archive/tar"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/containerd/containerd/v2/pkg/archive"
	"github.com/containerd/containerd/v2/pkg/archive/compression"
	"github.com/containerd/errdefs"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/panics"
)

// ErrNoMount says that an image is here, or on its way, but cannot be mounted: its bytes have to be unpacked.
var ErrNoMount = errors.New("the image cannot be mounted")

// ErrUnavailable says that some bytes of an image are not here, and that its registry no longer gives them out.
var ErrUnavailable = errors.New("the image is incomplete, and cannot be completed")

// A Layer is one of an image that is unpacked.
type Layer struct {
	DiffID string
	// Open gives the layer's blob from its beginning, as it arrives.
	Open func() io.Reader
}

// unpacksAtOnce is how many layers are unpacked at once: each has a core to inflate, and the file system to wait for.
const unpacksAtOnce = 4

// unpack fills the lazy layers of an image, which told has by chain ID, the way containerd would unpack them, but at once, while they arrive, and from the hosts that
// have them.
func (s *Snapshotter) unpack(ctx context.Context, image, why string, told map[string]lazyLayer) error {
	layers, done, err := s.o.Images.Layers(ctx, image)
	if err != nil {
		return err
	}
	defer done()
	work, err := os.MkdirTemp(s.o.Dir, unpackPrefix)
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	g, ctx := panics.WithContext(ctx)
	limit := make(chan struct{}, unpacksAtOnce)
	ready := make([]chan *unpacked, len(layers))
	for i, l := range layers {
		ready[i] = make(chan *unpacked, 1)
		g.Go(func() error {
			select {
			case limit <- struct{}{}:
			case <-ctx.Done():
				return context.Cause(ctx)
			}
			defer func() { <-limit }()
			u := &unpacked{dir: filepath.Join(work, fmt.Sprint(i)), explicit: map[string]bool{}, implicit: map[string]bool{}}
			if err := os.Mkdir(u.dir, 0o755); err != nil {
				return err
			}
			if err := l.apply(ctx, u.dir, i == 0, archive.WithFilter(u.note)); err != nil {
				return err
			}
			ready[i] <- u
			return nil
		})
	}
	g.Go(func() error {
		chain := ""
		for i, l := range layers {
			select {
			case u := <-ready[i]:
				chain = chainOf(chain, l.DiffID)
				if lazy, ok := told[chain]; ok { // else it is another image's too
					if err := s.fill(ctx, image, lazy, l, u, why); err != nil {
						return fmt.Errorf("layer %s: %w", l.DiffID, err)
					}
				}
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		return nil
	})
	return g.Wait()
}

// unpackPrefix begins the names of directories that unpack works in.
const unpackPrefix = "unpack-"

// An unpacked layer is a directory that is to become a snapshot's.
type unpacked struct {
	dir string
	// Directories that the layer has, and those that it only has something in: these look as they do in the layers below.
	explicit, implicit map[string]bool
}

// note sees each entry of a layer before it is written.
func (u *unpacked) note(h *tar.Header) (bool, error) {
	name := path.Clean("/" + h.Name)
	if h.Typeflag == tar.TypeDir {
		u.explicit[name] = true
		delete(u.implicit, name)
	}
	for dir := path.Dir(name); dir != "/" && !u.explicit[dir] && !u.implicit[dir]; dir = path.Dir(dir) {
		u.implicit[dir] = true
	}
	return true, nil
}

// fill makes an unpacked layer of a lazy one. It is laid into a new snapshot on the same parent, where it can be seen what lies below.
func (s *Snapshotter) fill(ctx context.Context, image string, lazy lazyLayer, l Layer, u *unpacked, why string) error {
	half := s.half(lazy.name)
	m, err := s.Snapshotter.Prepare(ctx, half, lazy.parent)
	if err != nil {
		return err
	}
	if m, err = s.present(ctx, lazy.parent, m, false); err != nil {
		return s.undo(ctx, half, err)
	}
	lowers, upper, _ := split(m[0])
	if upper == "" { // the first layer is all there is: a directory to be bound
		lowers, upper = nil, m[0].Source
	}
	if len(u.implicit) > 0 && len(lowers) > 0 {
		err = l.apply(ctx, upper, false, archive.WithParents(lowers)) // once more, now that what lies below can be seen
	} else {
		err = replace(upper, u)
	}
	filled := 0
	if err == nil {
		filled, err = s.relabel(ctx, []lazyLayer{lazy}, func(id string, labels map[string]string) error {
			delete(labels, labelImage)
			delete(labels, labelLayers)
			labels[labelMode], labels[labelReason] = modeUnpacked, why
			return unix.Rename(upper, s.dirOf(id))
		})
	}
	s.drop(image, filled)
	return s.undo(ctx, half, err)
}

// replace puts an unpacked layer in the place of an empty directory.
func replace(upper string, u *unpacked) error {
	if !u.explicit["/"] {
		if err := ownAs(u.dir, upper); err != nil {
			return err
		}
	}
	return unix.Rename(u.dir, upper) // os.Rename replaces no directory, not even an empty one
}

// apply unpacks the layer into dir and checks its diff ID. In the lowest one nothing can be hidden, and so nothing has to be kept of what hides.
func (l Layer) apply(ctx context.Context, dir string, lowest bool, opts ...archive.ApplyOpt) error {
	blob := &watchedReader{Reader: l.Open()}
	err := l.extract(ctx, blob, dir, lowest, opts)
	if err == nil {
		return nil
	}
	if cause := blob.err.Load(); cause != nil {
		return *cause
	}
	return unpackError{err}
}

// An unpackError is not caused by reading the blob.
type unpackError struct{ error }

func (e unpackError) Unwrap() error { return e.error }

// A watchedReader keeps its error, which unpigz and igzip would report as truncated input.
type watchedReader struct {
	io.Reader
	err atomic.Pointer[error]
}

func (r *watchedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != nil && err != io.EOF {
		r.err.CompareAndSwap(nil, new(err))
	}
	return n, err
}

func (l Layer) extract(ctx context.Context, blob io.Reader, dir string, lowest bool, opts []archive.ApplyOpt) error {
	r, err := compression.DecompressStream(blob)
	if err != nil {
		return err
	}
	defer r.Close()
	sum := sha256.New()
	content := io.TeeReader(r, sum)
	if !lowest {
		opts = append(opts, archive.WithConvertWhiteout(archive.OverlayConvertWhiteout))
	}
	if _, err := archive.Apply(ctx, dir, content, opts...); err != nil {
		return err
	}
	if _, err := io.Copy(io.Discard, content); err != nil { // what follows the archive counts
		return err
	}
	if got := "sha256:" + hex.EncodeToString(sum.Sum(nil)); got != l.DiffID {
		return fmt.Errorf("its content has the diff ID %s, not %s: %w", got, l.DiffID, errdefs.ErrFailedPrecondition)
	}
	return nil
}

// removeUnpacked removes what a killed agent was unpacking.
func removeUnpacked(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), unpackPrefix) {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
		}
	}
	return err
}
