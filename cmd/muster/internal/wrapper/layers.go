package wrapper

import (
	"context"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/ztoc"
)

// cacheBlobs adds an image's layers and manifests to the real program's cache, as its own conversion does. The next
// version of the image, or a build on top of it, then downloads only what is new.
func cacheBlobs(ctx context.Context, img *image.Image, cache apptainer.Cache, tempDir string) error {
	missing := func(d ztoc.Digest) (file string, _ bool) {
		file = filepath.Join(cache.Blobs(), d.Hex())
		_, err := os.Stat(file)
		return file, err != nil
	}
	for i, l := range img.Resolved.Layers {
		if file, ok := missing(l.Digest); ok {
			if err := writeLayer(ctx, img, i, file, tempDir); err != nil {
				return err
			}
		}
	}
	for _, document := range [][]byte{img.Resolved.Config, img.Resolved.Manifest, img.Resolved.IndexManifest} {
		if file, ok := missing(ztoc.DigestOf(document)); ok && len(document) > 0 {
			if err := renameio.WriteFile(file, document, 0o644, renameio.WithTempDir(tempDir)); err != nil {
				return err
			}
		}
	}
	return nil
}

// writeLayer writes a verified layer to a file, which appears whole or not at all.
func writeLayer(ctx context.Context, img *image.Image, layer int, file, tempDir string) error {
	f, err := renameio.NewPendingFile(file, renameio.WithTempDir(tempDir), renameio.WithPermissions(0o644))
	if err != nil {
		return err
	}
	defer f.Cleanup()
	if err := img.CopyLayer(ctx, f, layer); err != nil {
		return err
	}
	return f.CloseAtomicallyReplace()
}
