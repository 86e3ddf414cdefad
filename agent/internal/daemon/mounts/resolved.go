package mounts

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// maxPacked is what fits into a mount's request, in bytes before base64.
const maxPacked = 40 << 10

// packImage encodes a resolved image for a request, so that the mount's servers can start although the cache has lost
// it. It returns nil if the image's manifest and configuration are too large.
func packImage(img origin.Image) []byte {
	encoded, err := image.EncodeImage(img)
	if err != nil {
		return nil
	}
	var packed bytes.Buffer
	z := gzip.NewWriter(&packed)
	_, _ = z.Write(encoded) // a Buffer does not fail
	_ = z.Close()
	if packed.Len() > maxPacked {
		return nil
	}
	return packed.Bytes()
}

// image returns what a request is for. One from an older agent, or for an image with very large metadata, has only the
// digest, under which the agent has cached the image.
func (q request) image(st *store.Store) (origin.Image, error) {
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return origin.Image{}, err
	}
	if q.Resolved != nil {
		return unpackImage(q.Resolved, ref, q.Platform)
	}
	img, err := image.Cached(st, ref, q.Platform)
	if err != nil {
		return img, fmt.Errorf("image %s: not in the cache, and a staged mount does not contact registries: %w", ref, err)
	}
	return img, nil
}

func unpackImage(packed []byte, ref origin.Reference, platform string) (origin.Image, error) {
	z, err := gzip.NewReader(bytes.NewReader(packed))
	if err != nil {
		return origin.Image{}, err
	}
	encoded, err := io.ReadAll(io.LimitReader(z, image.MaxResolved))
	if err != nil {
		return origin.Image{}, err
	}
	return image.DecodeImage(encoded, ref, platform)
}
