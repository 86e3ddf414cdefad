package wrapper

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/ztoc"
)

// A draft is a directory that holds a SIF and its image's new blobs until all are complete. Its files are created first
// and then written in place. So until it ends, a background conversion adds no name to a cache that a script may be deleting.
type draft string

func (d draft) sif() string { return filepath.Join(string(d), "image.sif") }

func (d draft) blob(digest ztoc.Digest) string { return filepath.Join(string(d), digest.Hex()) }

// blobsOf returns a function for each blob of an image that writes it, verified.
func blobsOf(ctx context.Context, img *image.Image) map[ztoc.Digest]func(*os.File) error {
	all := map[ztoc.Digest]func(*os.File) error{}
	for i, l := range img.Resolved.Layers {
		all[l.Digest] = func(f *os.File) error { return img.CopyLayer(ctx, f, i) }
	}
	for _, document := range [][]byte{img.Resolved.Config, img.Resolved.Manifest, img.Resolved.IndexManifest} {
		if len(document) > 0 {
			all[ztoc.DigestOf(document)] = func(f *os.File) error {
				_, err := f.Write(document)
				return err
			}
		}
	}
	return all
}

// createBlobs creates a link for each blob that the cache has, and an empty file for each other one.
func (d draft) createBlobs(ctx context.Context, img *image.Image, cache apptainer.Cache) error {
	var errs []error
	for digest := range blobsOf(ctx, img) {
		cached := filepath.Join(cache.Blobs(), digest.Hex())
		if _, err := os.Stat(cached); err == nil {
			errs = append(errs, os.Symlink(cached, d.blob(digest)))
		} else {
			errs = append(errs, os.WriteFile(d.blob(digest), nil, 0o644))
		}
	}
	return errors.Join(errs...)
}

func (d draft) isLink(digest ztoc.Digest) bool {
	_, err := os.Readlink(d.blob(digest))
	return err == nil
}

func (d draft) writeBlobs(ctx context.Context, img *image.Image) error {
	for digest, write := range blobsOf(ctx, img) {
		if d.isLink(digest) {
			continue
		}
		if err := fillFile(d.blob(digest), write); err != nil {
			return err
		}
	}
	return nil
}

// commitBlobs moves the written blobs into the real program's cache, where its own conversion leaves them. The next
// version of the image, or a build on top of it, then downloads only what is new.
func (d draft) commitBlobs(ctx context.Context, img *image.Image, cache apptainer.Cache) {
	for digest := range blobsOf(ctx, img) {
		cached := filepath.Join(cache.Blobs(), digest.Hex())
		if _, err := os.Stat(cached); err != nil && !d.isLink(digest) {
			_ = os.Rename(d.blob(digest), cached) // the SIF does not need it
		}
	}
}

// fillFile writes an existing, empty file to the disk.
func fillFile(name string, write func(*os.File) error) error {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := write(f); err != nil {
		return err
	}
	return f.Sync()
}
