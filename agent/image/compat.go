package image

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// The functions of this file forward to package layerindex, for programs outside this module. They name the scope of an
// index by a string: empty for every job, or else a job ID or the digest of the packed index.

func scopeOf(job string) layerindex.Scope {
	if job == "" {
		return layerindex.Trusted
	}
	return layerindex.Job(job)
}

// scopesOf lists the scopes that a job may use.
func scopesOf(job string) []layerindex.Scope {
	if job == "" {
		return []layerindex.Scope{layerindex.Trusted}
	}
	return []layerindex.Scope{layerindex.Trusted, layerindex.Job(job)}
}

// KeepTable caches a layer's packed index for one job (Options.Job), or with an empty job for all. It checks that the
// index is well-formed and about that layer, but not what it says.
//
// Deprecated: Open finds and caches indexes by itself.
func KeepTable(st *store.Store, layer origin.Descriptor, packed []byte, job string) error {
	return layerindex.In(st).Put(layer, scopeOf(job), packed)
}

// LinkTable makes the index that is valid for one job valid for another too.
//
// Deprecated: Open finds and caches indexes by itself.
func LinkTable(st *store.Store, layer ztoc.Digest, from, to string) bool {
	return layerindex.In(st).Promote(layer, scopeOf(from), scopeOf(to))
}

// ForgetTable removes the index of a layer that was valid for one job.
//
// Deprecated: Open finds and caches indexes by itself.
func ForgetTable(st *store.Store, layer ztoc.Digest, job string) error {
	return layerindex.In(st).Delete(layer, scopeOf(job))
}

// KeptTable returns a layer's packed index that is valid for every job, or else for this one, or nil.
//
// Deprecated: Open finds and caches indexes by itself.
func KeptTable(st *store.Store, layer origin.Descriptor, job string) []byte {
	return layerindex.In(st).Get(layer, scopesOf(job)...)
}

// TableOf returns the digest and size of what KeptTable would return.
//
// Deprecated: Open finds and caches indexes by itself.
func TableOf(st *store.Store, layer origin.Descriptor, job string) (ref ztoc.BlobRef, ok bool) {
	return layerindex.In(st).Stat(layer, scopesOf(job)...)
}

// HasIndex reports whether the store has an index of a layer that is valid for every job. It does not count as a use.
//
// Deprecated: Open finds and caches indexes by itself.
func HasIndex(st *store.Store, layer ztoc.Digest) bool {
	return layerindex.In(st).Has(layer, layerindex.Trusted)
}

// ReadIndexAt fills p from the packed index of a layer that is valid for every job.
//
// Deprecated: Open finds and caches indexes by itself.
func ReadIndexAt(st *store.Store, layer origin.Descriptor, p []byte, off int64) error {
	return layerindex.In(st).ReadAt(layer.Digest, layerindex.Trusted, p, off)
}

// ErrDerive says that a layer has to be re-framed to be mounted, which Derive or Open does.
var ErrDerive = errors.New("the layer has no seek points")

// BuildTable builds a layer's packed index from its bytes in order, and verifies their digest (ztoc.ErrMismatch).
// A layer without seek points is ErrDerive, possibly before all of it was read. For a squashfs layer, r must also be an
// io.ReaderAt.
//
// Deprecated: Open builds the indexes that an image lacks.
func BuildTable(r io.Reader, layer origin.Descriptor, o Options, cores int) ([]byte, error) {
	src := layerindex.Source{Open: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(r), nil }}
	src.At, _ = r.(io.ReaderAt)
	z, err := o.builder(cores).Index(context.Background(), layer, src)
	if errors.Is(err, ztoc.ErrNoRestart) {
		return nil, fmt.Errorf("layer %s: %w: %w", layer.Digest, ErrDerive, err)
	}
	if err != nil {
		return nil, fmt.Errorf("layer %s: %w", layer.Digest, err)
	}
	return ztoc.Pack(z)
}

// Derive caches a seekable blob for a layer of which BuildTable said ErrDerive, unless there is one. It reads r once,
// so it can run during the download, and Open then finds the result.
//
// Deprecated: Open derives the seekable blobs that an image needs.
func Derive(r io.Reader, layer origin.Descriptor, options Options, cores int) error {
	if err := options.withDefaults().builder(cores).Prepare(layer, r); err != nil {
		return fmt.Errorf("layer %s: %w", layer.Digest, err)
	}
	return nil
}
