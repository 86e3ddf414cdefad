package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// Referrers lists the manifests that refer to a manifest. If there are none, Reason explains why to the user.
type Referrers struct {
	Manifests []Descriptor
	Reason    string
	// Unsure means that no endpoint returned a valid list, so referrers may exist.
	Unsure bool
	// Fallback means that the registry has no referrers API and the list is from the subject's tag.
	Fallback bool
}

// fallbackTag is the tag under which referrers of subject are listed where the API is missing (OCI
// distribution specification 1.1, "Unavailable Referrers API").
func fallbackTag(subject ztoc.Digest) string { return "sha256-" + subject.Hex() }

// maxPages bounds the pages of a referrers list.
const maxPages = 20

func (r *remote) Referrers(ctx context.Context, subject ztoc.Digest, artifactType string) (Referrers, error) {
	if _, err := ztoc.ParseDigest(string(subject)); err != nil {
		return Referrers{}, usage(string(subject), "not a digest", "")
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	api, cancelAPI := context.WithCancel(ctx)
	defer cancelAPI()
	tagged := await.OnceValues(func() (Manifest, error) { return r.Manifest(ctx, fallbackTag(subject)) })
	if isOptional(ctx) { // an API that hangs must not use up the time for the tag
		defer time.AfterFunc(stallHedge, func() {
			if _, err := tagged(); err == nil {
				cancelAPI()
			}
		}).Stop()
	}
	list, why, err := r.referrersAPI(api, subject, artifactType)
	if ctx.Err() != nil {
		return Referrers{}, context.Cause(ctx)
	}
	if err != nil {
		why = "the referrers API is slow"
	}
	out := Referrers{Unsure: why != whyNoAPI && why != whyNothing}
	if out.Manifests, err = r.ofType(ctx, list, artifactType); err != nil {
		return Referrers{}, err
	}
	if len(out.Manifests) > 0 {
		out.Unsure = false
		return out, nil
	}
	// Check the fallback tag even if the API returned an empty list. Registries that added the API later do not migrate
	// the tags that clients pushed before.
	m, err := tagged()
	switch {
	case ctx.Err() != nil:
		return out, context.Cause(ctx)
	case errors.Is(err, ErrNotFound):
		out.Reason = why + ", and no tag " + fallbackTag(subject)
		return out, nil
	case err != nil:
		out.Reason, out.Unsure = why+"; tag "+fallbackTag(subject)+": "+brief(err), true
		return out, nil
	}
	out.Fallback, out.Unsure = true, false
	p, err := parseManifest(m.MediaType, m.Body)
	switch {
	case err != nil:
		out.Reason = why + "; tag " + fallbackTag(subject) + ": " + clean(err.Error())
	case !p.index:
		out.Reason = why + "; tag " + fallbackTag(subject) + " is not a list"
	default:
		out.Manifests, err = r.ofType(ctx, p.manifests, artifactType)
		if len(out.Manifests) == 0 {
			out.Reason = "none of this type in tag " + fallbackTag(subject)
		}
		return out, err
	}
	return out, nil
}

// brief returns the text of err without the image's name, for use within another message.
func brief(err error) string {
	var e *Error
	if !errors.As(err, &e) {
		return clean(err.Error())
	}
	cp := *e
	cp.Image, cp.Op, cp.retries = "", "", ""
	return cp.details()
}

// referrersWait is the timeout for the referrers API, unless OptionalFor allows more. Some registries always respond with 500, as
// Harbor has done.
const referrersWait = 4 * time.Second

// The reasons that referrersAPI returns for a definite result.
const (
	whyNoAPI   = "no referrers API"
	whyNothing = "nothing refers to it"
)

// referrersAPI queries the referrers API. It returns an error only if the context whole is done. All other outcomes are
// described by why.
func (r *remote) referrersAPI(whole context.Context, subject ztoc.Digest, artifactType string) (list []Descriptor, why string, err error) {
	timeout := referrersWait
	if w := watchdogOf(whole); w != nil {
		timeout = max(timeout, w.timeout)
	}
	ctx, cancel := context.WithTimeout(whole, timeout)
	defer cancel()
	q := url.Values{}
	if artifactType != "" {
		q.Set("artifactType", artifactType)
	}
	for range maxPages {
		var page manifest
		c := &call{
			kind: KindReferrers, op: "referrers of " + string(subject), path: "referrers/" + string(subject),
			query: q, need: needResolve, digest: subject, header: http.Header{"Accept": {MediaTypeIndex}},
		}
		_, h, err := r.document(ctx, c, func(h http.Header, b []byte) error {
			if strings.Contains(h.Get("Content-Type"), "html") {
				return fmt.Errorf("%w: a web page", ErrProtocol)
			}
			var err error
			page, err = parseManifest(h.Get("Content-Type"), b)
			if err == nil && !page.index {
				err = fmt.Errorf("%w: not a list of manifests", ErrProtocol)
			}
			return err
		})
		switch {
		case whole.Err() != nil:
			return nil, "", context.Cause(whole)
		case ctx.Err() != nil:
			return list, fmt.Sprintf("referrers API: no usable response within %v", timeout.Round(time.Second)), nil
		case errors.Is(err, ErrNotFound):
			return list, whyNoAPI, nil
		case err != nil:
			return list, "referrers API: " + brief(err), nil
		}
		list = append(list, page.manifests...)
		next, err := url.Parse(nextLink(h))
		if err != nil || next.RawQuery == "" || next.RawQuery == q.Encode() {
			break
		}
		q = next.Query() // nothing but the query is taken from the link
		q.Del("ns")
	}
	return list, whyNothing, nil
}

// maxUntyped bounds how many manifests are fetched because a list does not tell their type.
const maxUntyped = 8

// ofType filters list by artifact type, because registries may ignore the filter in the request. Lists written before
// OCI 1.1 have no types, so it reads those from the manifests. It fails only if ctx is done.
func (r *remote) ofType(ctx context.Context, list []Descriptor, artifactType string) ([]Descriptor, error) {
	if artifactType == "" {
		return list, nil
	}
	var out []Descriptor
	asked := 0
	for _, d := range list {
		if d.ArtifactType == "" && asked < maxUntyped {
			asked++
			m, err := r.Manifest(ctx, string(d.Digest))
			if ctx.Err() != nil {
				return nil, context.Cause(ctx)
			}
			if err == nil {
				if p, err := parseManifest(m.MediaType, m.Body); err == nil {
					d.ArtifactType = p.kind()
				}
			}
		}
		if d.ArtifactType == artifactType {
			out = append(out, d)
		}
	}
	return out, nil
}

// kind is a manifest's artifact type: its own, else its config's media type.
func (m manifest) kind() string { return cmp.Or(m.artifactType, m.config.MediaType) }
