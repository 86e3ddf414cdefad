package wrapper

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/ztoc"
)

func isDocker(uri string) bool { return strings.HasPrefix(uri, "docker://") }

func isRemote(uri string) bool { return isDocker(uri) || strings.HasPrefix(uri, "oras://") }

// transports are those that the real programs also accept without "//".
var transports = []string{
	"docker", "docker-archive", "docker-daemon", "http", "https", "instance", "ipfs", "library", "oci", "oci-archive", "oci-sif", "oras", "shub",
}

// hasTransport reports whether an image argument is a URI. Any other colon is part of a path, as in samtools:1.17.
func hasTransport(arg string) bool {
	scheme, rest, hasColon := strings.Cut(arg, ":")
	isKnown := hasColon && slices.Contains(transports, scheme)
	return isKnown || strings.HasPrefix(rest, "//")
}

// A source is an image in a registry, and its place in the real program's cache.
type source struct {
	URI    string
	Digest ztoc.Digest     // of the manifest or index that names Entry
	Entry  apptainer.Entry // zero if there is no cache
	Limits apptainer.Limits
	// Discard is true if the user has disabled the cache, so no copy of the image may be kept.
	Discard bool
}

func (c *call) newSource(uri string) source {
	return source{URI: uri, Limits: c.site.Limits, Discard: c.isCacheDisabled()}
}

// recordedSource returns the source and the image that an entry's record describes. The source's URI is pinned to the digest, so
// no registry request is needed to resolve it.
func (c *call) recordedSource(e apptainer.Entry) (source, origin.Image, error) {
	r, err := e.Record()
	if err != nil {
		return source{}, origin.Image{}, err
	}
	s := source{URI: pinnedURI(r.URI, r.Image.Ref, r.Digest), Digest: r.Digest, Entry: e, Limits: c.site.Limits}
	return s, r.Image, nil
}

// withCache returns an opener that uses the source's cache.
func (s source) withCache(o open.Opener) open.Opener {
	o.Apptainer, o.Discard = s.Entry.Cache, s.Discard
	return o
}

// restore copies the manifest and the config from the entry's record into muster's cache, so that they are not fetched again.
func (s source) restore(st *store.Store) {
	r, err := s.Entry.Record()
	ref, refErr := origin.ParseReference(s.URI)
	if err != nil || refErr != nil || !s.matches(r.Image) {
		return
	}
	r.Restore(st, ref)
}

// cachedIn reads the image's manifest and config from muster's cache. It fails if the image has not been resolved yet.
func (s source) cachedIn(st *store.Store) (origin.Image, error) {
	ref, err := origin.ParseReference(s.URI)
	if err != nil {
		return origin.Image{}, err
	}
	return image.Cached(st, ref.WithDigest(cmp.Or(s.Digest, ref.Digest)), "")
}

func (s source) hasEntry() bool { return len(s.Entry.Names) > 0 }

// matches reports whether an image is the one that Entry stands for. Its tag may have moved meanwhile.
func (s source) matches(img origin.Image) bool {
	return s.Digest == img.Digest || s.Digest == img.IndexDigest || len(img.Above) > 0 && s.Digest == ztoc.DigestOf(img.Above[0])
}

func (c *call) isCacheDisabled() bool {
	// This variable disables the cache even if the command has --disable-cache=false.
	disabled, _ := strconv.ParseBool(c.site.Getenv("DISABLE_CACHE"))
	return disabled || c.isSet("disable-cache")
}

// openCache returns the real program's cache, or "" if it uses none.
func (c *call) openCache() apptainer.Cache {
	if c.isCacheDisabled() {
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
	began := time.Now()
	defer func() { c.waited.Lookup, c.waited.Helper = c.waited.Lookup+time.Since(began), credhelper.Elapsed() }()
	defer c.opener.WatchWait(c.ImageArg(), c.waited, control.PartResolve)()
	s := c.newSource(c.ImageArg())
	s.Entry.Cache = cache
	repo, err := c.opener.Repository(s.URI)
	if err != nil {
		return s, err
	}
	repo = s.withCache(c.opener).PreferCached(repo)
	target := cmp.Or(string(repo.Reference().Digest), repo.Reference().Tag)
	find := c.lookUpConversion
	if !isDocker(s.URI) {
		find = lookUpSIF
	}
	s.Digest, s.Entry, err = find(ctx, repo, target, cache)
	if err == nil && cache != "" {
		s.Entry.Remember(s.URI)
	}
	if agreed := c.stepVersion(s); err == nil && agreed != s.Digest {
		c.pin(repo.Reference(), agreed)
		s.URI = c.ImageArg()
		s.Digest, s.Entry, err = find(ctx, repo, string(agreed), cache)
	}
	if cache == "" {
		s.Entry = apptainer.Entry{}
	}
	return s, err
}

// pin puts the step's version into the arguments, so that Apptainer still runs it if muster fails later.
func (c *call) pin(ref origin.Reference, agreed ztoc.Digest) {
	fmt.Fprintf(os.Stderr, "muster: %s: %s\n", c.ImageArg(), open.TagMovedWarning)
	c.Args[c.Image], c.isPinnedTag = pinnedURI(c.ImageArg(), ref, agreed), true
}

// stepVersion returns the digest that all nodes of this job step should use for s; see open.StepVersion. It returns s.Digest
// unless the command starts a container in a parallel launch.
func (c *call) stepVersion(s source) ztoc.Digest {
	if s.Digest == "" || !c.Starts() || !launch.IsParallel() {
		return s.Digest
	}
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return s.Digest
	}
	defer st.Close()
	return open.StepVersion(st, fmt.Sprintln("entry of", s.URI, runtime.GOARCH), s.Digest)
}

// pinnedURI returns the image's URI with the digest d and without a tag, because Apptainer rejects a URI that has both.
func pinnedURI(uri string, ref origin.Reference, d ztoc.Digest) string {
	scheme, _, _ := strings.Cut(uri, "://")
	return fmt.Sprintf("%s://%s@%s", scheme, ref.Name(), d)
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
