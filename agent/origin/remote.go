package origin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// remote is a repository of a registry.
type remote struct {
	c   *Client
	up  *upstream
	ref Reference
}

var _ Repository = (*remote)(nil)

func (r *remote) Reference() Reference { return r.ref }

// RangesIgnored considers only the endpoints that have served a request: the others may be out of reach.
func (r *remote) RangesIgnored() (ignored bool) {
	for _, e := range r.up.endpoints {
		if e.cfg.pull && e.answered.Load() {
			if ignored = e.noRange.Load(); !ignored {
				break
			}
		}
	}
	return ignored
}

// probeSize is the layer size from which range support matters.
const probeSize = 4 << 20

// probeRanges settles RangesIgnored with a one-byte request, if the response for the config left it in doubt.
func (r *remote) probeRanges(ctx context.Context, img Image) {
	large := slices.IndexFunc(img.Layers, func(l Descriptor) bool { return l.Size >= probeSize })
	e, ok := r.up.lastSource.Get(ztoc.DigestOf(img.Config))
	if large < 0 || !ok || !e.fullStatus.Load() || e.noRange.Load() {
		return
	}
	ctx, cancel := Optional(ctx)
	defer cancel()
	if body, err := r.Blob(ctx, img.Layers[large].Digest, ztoc.Range{Start: 1, End: 2}); err == nil {
		body.Close()
	}
}

var acceptManifests = http.Header{"Accept": {strings.Join([]string{MediaTypeManifest, MediaTypeIndex, MediaTypeDocker, MediaTypeDockerList, "*/*;q=0.1"}, ", ")}}

// document fetches a body of at most MaxDocument bytes, and retries interrupted transfers. If check rejects the body,
// it tries the next endpoint.
func (r *remote) document(ctx context.Context, c *call, check func(http.Header, []byte) error) ([]byte, http.Header, error) {
	p := newRetryBudget(r.c.o.ResolveWait)
	excluded := map[*endpoint]*endpointError{}
	for {
		a, err := r.doExcept(ctx, c, p, excluded)
		if err != nil {
			return nil, nil, err
		}
		tooLong := time.AfterFunc(p.max, func() { a.Body.Close() }) // otherwise a very slow response could last forever
		b, err := a.read(MaxDocument)
		tooLong.Stop()
		var rejection error
		if err == nil {
			rejection = check(a.Header, b)
		}
		a.drop(cmp.Or(err, rejection))
		f := (*endpointError)(nil)
		switch {
		case ctx.Err() != nil:
			return nil, nil, context.Cause(ctx)
		case errors.Is(err, errTooLong):
			f = a.closeWithError(r, c, tryOtherEndpoint, ErrUnsupported, fmt.Sprintf("more than %d bytes", MaxDocument), "")
		case err != nil:
			f = r.transportFailure(a.e, c, a.rec.Host, unwrapURLError(err))
		case rejection == nil:
			return b, a.Header, nil
		default:
			f = a.closeWithError(r, c, tryOtherEndpoint, ErrProtocol, clean(rejection.Error()), "")
			f.err.Cause = rejection
			for _, s := range []error{ErrDigest, ErrUnsupported, ErrProtocol} {
				if errors.Is(rejection, s) {
					f.err.Err, f.err.Cause = s, nil
					f.err.Message = strings.TrimPrefix(f.err.Message, s.Error()+": ")
				}
			}
		}
		a.failed()
		if f.retryPolicy == tryOtherEndpoint {
			excluded[a.e] = f
			continue
		}
		p.tries++
		if time.Since(p.since) > p.max {
			return nil, nil, exhausted(f, p)
		}
		if err := sleep(ctx, jitter(p.tries-1)); err != nil {
			return nil, nil, err
		}
	}
}

var errTooLong = errors.New("too long")

// read reads the whole body, at most limit bytes.
func (a *response) read(limit int64) ([]byte, error) {
	b, err := io.ReadAll(io.LimitReader(&monitoredReader{a: a, lowWaterMark: new(lowWaterMark)}, limit+1))
	if err == nil && int64(len(b)) > limit {
		err = errTooLong
	}
	if err == nil && a.ContentLength >= 0 && int64(len(b)) != a.ContentLength && a.Request.Method != http.MethodHead {
		err = io.ErrUnexpectedEOF
	}
	return b, err
}

func (r *remote) Manifest(ctx context.Context, tagOrDigest string) (Manifest, error) {
	return r.manifest(ctx, tagOrDigest, needResolve)
}

// manifest implements Manifest. With needPush it bypasses mirrors, which may be out of date.
func (r *remote) manifest(ctx context.Context, tagOrDigest string, required capability) (Manifest, error) {
	c, err := manifestCall(tagOrDigest, required)
	if err != nil {
		return Manifest{}, err
	}
	var m Manifest
	_, _, err = r.document(ctx, c, func(h http.Header, b []byte) error {
		p, err := parseManifest(h.Get("Content-Type"), b)
		got := ztoc.DigestOf(b)
		want := cmp.Or(string(c.digest), h.Get("Docker-Content-Digest")) // the only check for a tag; it cannot detect a server that forges both header and body
		// The digest of a signed schema 1 manifest leaves its signatures out.
		if strings.HasPrefix(want, "sha256:") && want != string(got) && !errors.Is(err, errSchema1) {
			return fmt.Errorf("%w: it hashes to %s", ErrDigest, got)
		}
		if err == nil {
			m = Manifest{MediaType: p.mediaType, Digest: got, Body: b}
		}
		return err
	})
	return m, err
}

// manifestCall builds the call for a manifest. Fetching by digest does not require the resolve capability.
func manifestCall(tagOrDigest string, required capability) (*call, error) {
	c := &call{kind: KindManifest, op: "manifest " + tagOrDigest, path: "manifests/" + tagOrDigest, header: acceptManifests, need: required}
	if d, err := ztoc.ParseDigest(tagOrDigest); err == nil {
		c.digest = d
		if required == needResolve {
			c.need = needPull
		}
	} else if !validTag(tagOrDigest) {
		return nil, usage(tagOrDigest, "neither a tag nor a digest", "")
	}
	return c, nil
}

func (r *remote) Digest(ctx context.Context, tagOrDigest string) (ztoc.Digest, error) {
	c, err := manifestCall(tagOrDigest, needResolve)
	if err != nil {
		return "", err
	}
	c.method = http.MethodHead
	a, err := r.do(ctx, c, newRetryBudget(r.c.o.ResolveWait))
	if err != nil {
		return "", err
	}
	a.drop(nil)
	if d, err := ztoc.ParseDigest(cmp.Or(string(c.digest), a.Header.Get("Docker-Content-Digest"))); err == nil {
		return d, nil
	}
	m, err := r.Manifest(ctx, tagOrDigest) // an old registry, or a digest of another kind
	return m.Digest, err
}

var validTag = regexp.MustCompile(`^\w[\w.-]{0,127}$`).MatchString

func (r *remote) Resolve(ctx context.Context, platform string) (Image, error) {
	img, err := resolve(ctx, r, r.ref, r.ref.target(), platform)
	if err == nil {
		r.probeRanges(ctx, img)
	}
	return img, err
}

// maxNesting bounds indexes within indexes.
const maxNesting = 4

// resolve fetches a platform's manifest and config, starting from a tag or digest. It works with any Repository.
func resolve(ctx context.Context, repo Repository, ref Reference, target, platformSpec string) (Image, error) {
	img := Image{Ref: ref}
	want, err := parsePlatform(platformSpec)
	if err != nil {
		return img, err
	}
	var m manifest
	for depth := 0; ; depth++ {
		doc, err := repo.Manifest(ctx, target)
		if err != nil {
			return img, err
		}
		if m, err = parseManifest(doc.MediaType, doc.Body); err != nil {
			return img, imageError(ref, "manifest "+target, err)
		}
		img.Digest, img.MediaType, img.Manifest = doc.Digest, m.mediaType, doc.Body
		if !m.index {
			break
		}
		if depth == maxNesting {
			return img, imageError(ref, "manifest "+target, fmt.Errorf("%w: image indexes are nested too deeply", ErrUnsupported))
		}
		if depth > 0 {
			img.Above = append(img.Above, img.IndexManifest)
		}
		img.IndexDigest, img.IndexManifest = doc.Digest, doc.Body
		if img.IndexDescriptor, err = m.choose(want); err != nil {
			return img, imageError(ref, "", err)
		}
		target = string(img.IndexDescriptor.Digest)
	}
	if err := m.checkImage(); err != nil {
		return img, imageError(ref, "manifest "+target, err)
	}
	if img.Config, err = ReadBlob(ctx, repo, m.config, MaxDocument); err != nil {
		return img, err
	}
	if err := img.read(m); err != nil {
		return img, imageError(ref, "config "+string(m.config.Digest), err)
	}
	have := newPlatform(img.ConfigFile.OS, img.ConfigFile.Architecture, img.ConfigFile.Variant)
	img.Platform = have.String()
	if have.Architecture == "" {
		img.Platform = want.String() // assume that an image without a platform runs on the requested one
	} else if !want.accepts(have) {
		return img, imageError(ref, "", platformError(want, []string{img.Platform}))
	}
	return img, nil
}

// imageError adds the image's name to an error from code that did not know it.
func imageError(ref Reference, op string, err error) error {
	var e *Error
	if errors.As(err, &e) {
		cp := *e
		cp.Image = ref.String()
		return &cp
	}
	for _, s := range []error{ErrUnsupported, ErrProtocol, ErrDigest} {
		if errors.Is(err, s) {
			return &Error{Op: op, Image: ref.String(), Message: strings.TrimPrefix(err.Error(), s.Error()+": "), Err: s}
		}
	}
	return err
}

// maxTags and maxTagBytes limit a tag list, because a registry could return pages forever.
const (
	maxTags     = 100_000
	maxTagBytes = 4 * MaxDocument
)

func (r *remote) Tags(ctx context.Context) ([]string, error) {
	var tags []string
	read := 0
	q := url.Values{"n": {"1000"}}
	for {
		var page struct{ Tags []string }
		c := &call{kind: KindTags, op: "tags", path: "tags/list", query: q, need: readCapability(ctx)}
		b, h, err := r.document(ctx, c, func(_ http.Header, b []byte) error { return json.Unmarshal(b, &page) })
		if err != nil {
			return nil, err
		}
		read += len(b)
		tags = append(tags, page.Tags...)
		next, err := url.Parse(nextLink(h))
		if err != nil || next.RawQuery == "" || len(page.Tags) == 0 || len(tags) > maxTags || read > maxTagBytes {
			break
		}
		// Only the query is taken from the link: another host or path would get our credentials.
		previous := q.Encode()
		q = next.Query()
		q.Del("ns")
		if q.Encode() == previous {
			break
		}
	}
	slices.Sort(tags)
	return slices.Compact(tags), nil
}

// Revalidate reports whether repo's reference still resolves to img. It costs one HEAD request, which registries do
// not count as a pull, and which also verifies the caller's access.
func Revalidate(ctx context.Context, repo Repository, img Image, platform string) (bool, error) {
	d, err := repo.Digest(ctx, repo.Reference().target())
	return err == nil && img.ResolvesFrom(d, platform), err
}
