package mounts

import (
	"bytes"
	"compress/gzip"
	"io"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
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
