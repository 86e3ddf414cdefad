package registry

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/static"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// FalsifyIndex attaches a newer copy of an image's only index, in which a file has another name of the same length. The index must
// have been pushed with --plain-soci. FalsifyIndex returns the digest of the image.
func FalsifyIndex(ctx context.Context, image, file, wrongName string) (digest string, _ error) {
	ref, err := name.ParseReference(image, name.Insecure)
	if err != nil {
		return "", err
	}
	repo, option := ref.Context(), remote.WithContext(ctx)
	subject, err := remote.Head(ref, option)
	if err != nil {
		return "", err
	}
	index, err := onlyReferrer(repo.Digest(subject.Digest.String()), option)
	if err != nil {
		return "", err
	}
	for i, d := range index.Layers {
		content, err := readBlob(repo.Digest(d.Digest.String()), option)
		if err != nil {
			return "", err
		}
		edited := static.NewLayer(bytes.ReplaceAll(content, []byte(file), []byte(wrongName)), d.MediaType)
		index.Layers[i].Digest, _ = edited.Digest() // a static layer does not fail
		if err := remote.WriteLayer(repo, edited, option); err != nil {
			return "", err
		}
	}
	index.Annotations["hpc.muster.generation"] = "1"
	body, err := json.Marshal(index)
	if err != nil {
		return "", err
	}
	return subject.Digest.String(), remote.Put(repo.Tag("falsified"), ociManifest(body), option)
}

func onlyReferrer(subject name.Digest, option remote.Option) (*v1.Manifest, error) {
	referrers, err := remote.Referrers(subject, option)
	if err != nil {
		return nil, err
	}
	list, err := referrers.IndexManifest()
	if err != nil {
		return nil, err
	}
	if len(list.Manifests) != 1 {
		return nil, fmt.Errorf("%s has %d referrers", subject, len(list.Manifests))
	}
	got, err := remote.Get(subject.Context().Digest(list.Manifests[0].Digest.String()), option)
	if err != nil {
		return nil, err
	}
	return v1.ParseManifest(bytes.NewReader(got.Manifest))
}

func readBlob(blob name.Digest, option remote.Option) ([]byte, error) {
	layer, err := remote.Layer(blob, option)
	if err != nil {
		return nil, err
	}
	body, err := layer.Compressed()
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(body)
}

type ociManifest []byte

func (m ociManifest) RawManifest() ([]byte, error)      { return m, nil }
func (ociManifest) MediaType() (types.MediaType, error) { return types.OCIManifestSchema1, nil }
