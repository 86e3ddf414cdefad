package wrapper

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"runtime"
	"strconv"
	"strings"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/ztoc"
)

func isDocker(uri string) bool { return strings.HasPrefix(uri, "docker://") }

func isRemote(uri string) bool { return isDocker(uri) || strings.HasPrefix(uri, "oras://") }

// A source is an image in a registry, and its place in the real program's cache.
type source struct {
	URI    string
	Digest ztoc.Digest     // of the manifest or index that names Entry
	Entry  apptainer.Entry // zero if there is no cache
	Limits apptainer.Limits
}

func (s source) hasEntry() bool { return len(s.Entry.Names) > 0 }

// matches reports whether an image is the one that Entry stands for. Its tag may have moved meanwhile.
func (s source) matches(img origin.Image) bool {
	return s.Digest == img.Digest || s.Digest == img.IndexDigest || len(img.Above) > 0 && s.Digest == ztoc.DigestOf(img.Above[0])
}

// openCache returns the real program's cache, or "" if it uses none.
func (c *call) openCache() apptainer.Cache {
	disabled, _ := strconv.ParseBool(c.site.Getenv("DISABLE_CACHE")) // even beside --disable-cache=false
	if disabled || c.isSet("disable-cache") {
		return ""
	}
	cache, err := c.site.OpenCache()
	if err != nil {
		explain("not using the cache: %v", err)
	}
	return cache
}

// lookUp finds the image's entry, with the requests that the real program would make for that. After an error, or
// without a cache, the source has no entry.
func (c *call) lookUp(ctx context.Context, cache apptainer.Cache) (source, error) {
	s := source{URI: c.ImageArg(), Limits: c.site.Limits}
	opener := c.opener
	opener.Blobs = cache.Blobs()
	repo, err := opener.Repository(s.URI)
	if err != nil {
		return s, err
	}
	target := cmp.Or(string(repo.Reference().Digest), repo.Reference().Tag)
	if isDocker(s.URI) {
		s.Digest, s.Entry, err = c.lookUpConversion(ctx, repo, target, cache)
	} else {
		s.Digest, s.Entry, err = lookUpSIF(ctx, repo, target, cache)
	}
	if cache == "" {
		s.Entry = apptainer.Entry{}
	} else if err == nil {
		s.Entry.Remember(s.URI)
	}
	return s, err
}

func (c *call) lookUpConversion(ctx context.Context, repo origin.Repository, target string, cache apptainer.Cache) (ztoc.Digest, apptainer.Entry, error) {
	d, err := repo.Digest(ctx, target)
	if err == nil && c.site.NamesByPlatform() {
		d, err = platformDigest(ctx, repo, d)
	}
	if err != nil {
		return "", apptainer.Entry{}, err
	}
	return d, c.site.Converted(cache, d), nil
}

func lookUpSIF(ctx context.Context, repo origin.Repository, target string, cache apptainer.Cache) (ztoc.Digest, apptainer.Entry, error) {
	m, err := repo.Manifest(ctx, target)
	if err != nil {
		return "", apptainer.Entry{}, err
	}
	var parsed ocispec.Manifest
	err = json.Unmarshal(m.Body, &parsed)
	if err != nil || len(parsed.Layers) != 1 || !strings.Contains(parsed.Layers[0].MediaType, "sylabs.sif.layer") {
		return "", apptainer.Entry{}, errors.New("the image is not a single SIF")
	}
	sif, err := ztoc.ParseDigest(string(parsed.Layers[0].Digest))
	if err != nil {
		return "", apptainer.Entry{}, err
	}
	return m.Digest, cache.Downloaded(sif), nil
}

// platformDigest returns the digest of this machine's manifest, if d is that of an index, and otherwise d.
func platformDigest(ctx context.Context, repo origin.Repository, d ztoc.Digest) (ztoc.Digest, error) {
	m, err := repo.Manifest(ctx, string(d))
	if err != nil {
		return "", err
	}
	var index ocispec.Index
	if err := json.Unmarshal(m.Body, &index); err != nil || len(index.Manifests) == 0 {
		return d, err
	}
	for _, child := range index.Manifests {
		if p := child.Platform; p != nil && p.OS == "linux" && p.Architecture == runtime.GOARCH {
			return ztoc.ParseDigest(string(child.Digest))
		}
	}
	return "", errors.New("the image has no manifest for this platform")
}
