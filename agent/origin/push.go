package origin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"

	"github.com/muster-hpc/muster/ztoc"
)

// pushTries limits the attempts to upload a blob.
const pushTries = 4

// PushBlob does a monolithic upload: a POST opens a session, and one PUT sends the data and digest. The registry
// verifies the digest, and PushBlob checks the digest in its response.
func (r *remote) PushBlob(ctx context.Context, ref ztoc.BlobRef, open func() (io.ReadCloser, error)) error {
	if _, err := ztoc.ParseDigest(string(ref.Digest)); err != nil || ref.Size < 0 {
		return usage(string(ref.Digest), "not a blob", "")
	}
	have, err := r.hasBlob(ctx, ref)
	if err != nil || have {
		return err
	}
	p := newRetryBudget(r.c.o.MaxWait)
	for try := 0; ; try++ {
		err := r.upload(ctx, ref, open, p)
		var e *Error
		if err == nil || ctx.Err() != nil || try+1 == pushTries || !errors.As(err, &e) || e.Err != ErrUnreachable && e.Status != http.StatusNotFound && e.Status != http.StatusRequestedRangeNotSatisfiable {
			return err
		}
		// The session is lost (404, 416) or the connection broke: begin a new one.
		if err := sleep(ctx, jitter(try)); err != nil {
			return err
		}
	}
}

func (r *remote) BlobSize(ctx context.Context, d ztoc.Digest) (int64, error) {
	if _, err := ztoc.ParseDigest(string(d)); err != nil {
		return 0, usage(string(d), "not a digest", "")
	}
	size, host, err := r.blobSize(ctx, d, needPull)
	if err == nil && size < 0 {
		return 0, &Error{Op: "blob " + string(d), Image: r.ref.String(), Host: host, Message: "the response does not give the blob's size", Err: ErrProtocol}
	}
	return size, err
}

// blobSize returns a blob's size, or -1 if the host that has it does not say. If HEAD is refused, as by ECR Public, a
// request for one byte decides.
func (r *remote) blobSize(ctx context.Context, d ztoc.Digest, required capability) (size int64, host string, err error) {
	get := call{kind: KindBlob, op: "blob " + string(d), path: "blobs/" + string(d), need: required, digest: d}
	head := get
	head.method, head.probe = http.MethodHead, true
	a, err := r.do(ctx, &head, newRetryBudget(r.c.o.ResolveWait))
	if errors.Is(err, ErrUnauthorized) || errors.Is(err, ErrProtocol) {
		get.rng, get.header = ztoc.Range{End: 1}, http.Header{"Range": {"bytes=0-0"}}
		get.status = []int{http.StatusPartialContent, http.StatusRequestedRangeNotSatisfiable}
		a, err = r.do(ctx, &get, newRetryBudget(r.c.o.ResolveWait))
	}
	if err != nil {
		return 0, "", err
	}
	a.drop(nil)
	switch cr, ok := parseContentRange(a.Header.Get("Content-Range")); {
	case a.StatusCode == http.StatusOK:
		size = a.ContentLength
	case a.StatusCode == http.StatusRequestedRangeNotSatisfiable: // it has no first byte
	case ok:
		size = cr.size
	default:
		size = -1
	}
	return size, a.rec.Host, nil
}

// hasBlob asks the registry itself, not a mirror, whether a blob is there in its full size.
func (r *remote) hasBlob(ctx context.Context, ref ztoc.BlobRef) (bool, error) {
	size, host, err := r.blobSize(ctx, ref.Digest, needPush)
	if errors.Is(err, ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if size >= 0 && size != ref.Size {
		return false, &Error{Op: "blob " + string(ref.Digest), Image: r.ref.String(), Host: host, Message: fmt.Sprintf("it has %d bytes there, not %d", size, ref.Size), Err: ErrDigest}
	}
	return true, nil
}

func (r *remote) upload(ctx context.Context, ref ztoc.BlobRef, open func() (io.ReadCloser, error), p *retryBudget) error {
	op := "upload of blob " + string(ref.Digest)
	a, err := r.do(ctx, &call{
		kind: KindUpload, op: op, method: http.MethodPost, path: "blobs/uploads/", need: needPush,
		status: []int{http.StatusAccepted}, body: func() (io.ReadCloser, error) { return http.NoBody, nil },
	}, p)
	if err != nil {
		return err
	}
	a.drop(nil)
	at, err := a.Request.URL.Parse(a.Header.Get("Location"))
	if err != nil || a.Header.Get("Location") == "" || at.User != nil || at.Scheme != "http" && at.Scheme != "https" {
		return &Error{Op: op, Image: r.ref.String(), Host: a.rec.Host, Status: a.StatusCode, Message: "no usable upload location in its response", Err: ErrProtocol}
	}
	if at.Host == a.Request.URL.Host {
		at.Scheme = a.Request.URL.Scheme // a registry behind a TLS proxy reports its own URL as http
	}
	// One try only: the body has been read, and a session may be used once.
	put := &call{
		kind: KindUpload, op: op, method: http.MethodPut, abs: at, query: url.Values{"digest": {string(ref.Digest)}},
		header: http.Header{"Content-Type": {"application/octet-stream"}}, need: needPush, digest: ref.Digest,
		status: []int{http.StatusCreated, http.StatusAccepted, http.StatusNoContent},
		body:   open, size: ref.Size,
	}
	a, err = r.callEndpoint(ctx, a.e, put)
	if err != nil {
		var f *endpointError
		if errors.As(err, &f) && ctx.Err() == nil {
			return f.err
		}
		return err
	}
	a.drop(nil)
	if got := a.Header.Get("Docker-Content-Digest"); got != "" && got != string(ref.Digest) {
		return &Error{Op: op, Image: r.ref.String(), Host: a.rec.Host, Message: "the registry stored it as " + clean(got), Err: ErrDigest}
	}
	return nil
}

func (r *remote) PushManifest(ctx context.Context, mediaType string, body []byte, tag string) (ztoc.Digest, error) {
	d := ztoc.DigestOf(body)
	m, err := parseManifest(mediaType, body)
	if err != nil {
		return "", imageError(r.ref, "manifest "+string(d), err)
	}
	target := string(d)
	if tag != "" {
		if !validTag(tag) {
			return "", usage(tag, "not a tag", "tags are letters, digits, '_', '.' and '-', at most 128")
		}
		target = tag
	}
	h, err := r.putManifest(ctx, target, mediaType, body, d)
	if err != nil {
		return "", err
	}
	if m.subject != "" && h.Get("OCI-Subject") == "" {
		desc := Descriptor{MediaType: m.mediaType, Digest: d, Size: int64(len(body)), Annotations: m.annotations, ArtifactType: m.kind()}
		if err := r.addToFallback(ctx, m.subject, desc); err != nil {
			return "", err
		}
	}
	return d, nil
}

// CurrentManifest fetches what a tag names in the registry itself, for a caller that will push to it: a mirror may be
// out of date.
func CurrentManifest(ctx context.Context, repo Repository, tag string) (Manifest, error) {
	if r, ok := repo.(*remote); ok {
		return r.manifest(ctx, tag, needPush)
	}
	return repo.Manifest(ctx, tag)
}

func (r *remote) putManifest(ctx context.Context, target, mediaType string, body []byte, d ztoc.Digest) (http.Header, error) {
	c := &call{
		kind: KindManifest, op: "push of manifest " + target, method: http.MethodPut, path: "manifests/" + target,
		header: http.Header{"Content-Type": {mediaType}}, need: needPush, digest: d,
		status: []int{http.StatusCreated, http.StatusAccepted, http.StatusNoContent},
		body:   func() (io.ReadCloser, error) { return bytesBody(body), nil }, size: int64(len(body)),
	}
	a, err := r.do(ctx, c, newRetryBudget(r.c.o.ResolveWait))
	if err != nil {
		return nil, err
	}
	a.drop(nil)
	if got := a.Header.Get("Docker-Content-Digest"); got != "" && got != string(d) {
		return nil, &Error{Op: c.op, Image: r.ref.String(), Host: a.rec.Host, Message: "the registry stored it as " + clean(got), Err: ErrDigest}
	}
	return a.Header, nil
}

// fallbackTries limits the attempts to update a fallback tag that other writers keep overwriting.
const fallbackTries = 10

// addToFallback adds desc to the list under subject's fallback tag. Registries have no compare-and-swap, so a
// concurrent writer that read the old list can overwrite the update. addToFallback therefore rereads the list after a
// pause, and starts over if the entry is gone.
func (r *remote) addToFallback(ctx context.Context, subject ztoc.Digest, desc Descriptor) error {
	tag := fallbackTag(subject)
	for try := range fallbackTries {
		list, err := r.fallbackList(ctx, tag)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(list, func(d Descriptor) bool { return d.Digest == desc.Digest }) {
			return nil
		}
		body, err := encodeIndex(append(list, desc))
		if err != nil {
			return err
		}
		if _, err := r.putManifest(ctx, tag, MediaTypeIndex, body, ztoc.DigestOf(body)); err != nil {
			return explainFallback(err)
		}
		survived := true
		for range 2 {
			if err := sleep(ctx, jitter(try)+r.c.fallbackPause); err != nil {
				return err
			}
			now, err := r.fallbackList(ctx, tag)
			if err != nil {
				return err
			}
			if survived = slices.ContainsFunc(now, func(d Descriptor) bool { return d.Digest == desc.Digest }); !survived {
				break
			}
		}
		if survived {
			return nil
		}
	}
	return &Error{Op: "tag " + tag, Image: r.ref.String(), Host: r.up.registry, Message: fmt.Sprintf("others keep overwriting it (%d tries)", fallbackTries), Next: "push again later", Err: ErrUnreachable}
}

// explainFallback says why a tag that the user has not named was pushed, if the registry has refused it.
func explainFallback(err error) error {
	e, ok := errors.AsType[*Error](err)
	if !ok || Unavailable(err) {
		return err
	}
	explained := *e
	explained.Next = "a registry without the referrers API lists attachments under this tag: let sha256-* tags be overwritten, " +
		"or use --soci-v2-tag"
	return &explained
}

// fallbackList returns the entries of a fallback tag. A missing tag is an empty list, and a tag that is not an index is
// an error.
func (r *remote) fallbackList(ctx context.Context, tag string) ([]Descriptor, error) {
	m, err := r.manifest(ctx, tag, needPush)
	if errors.Is(err, ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	p, err := parseManifest(m.MediaType, m.Body)
	if err != nil || !p.index {
		return nil, &Error{Op: "tag " + tag, Image: r.ref.String(), Host: r.up.registry, Message: "it is not a list of referrers", Next: "delete the tag if nobody needs it", Err: ErrUnsupported}
	}
	return p.manifests, nil
}

// jsonDescriptor is the OCI JSON encoding of a Descriptor.
type jsonDescriptor struct {
	MediaType    string            `json:"mediaType"`
	ArtifactType string            `json:"artifactType,omitempty"`
	Digest       ztoc.Digest       `json:"digest"`
	Size         int64             `json:"size"`
	Annotations  map[string]string `json:"annotations,omitempty"`
	Platform     *jsonPlatform     `json:"platform,omitempty"`
}

type jsonPlatform struct {
	Architecture string `json:"architecture"`
	OS           string `json:"os"`
	Variant      string `json:"variant,omitempty"`
}

func (d Descriptor) json() jsonDescriptor {
	j := jsonDescriptor{MediaType: d.MediaType, ArtifactType: d.ArtifactType, Digest: d.Digest, Size: d.Size, Annotations: d.Annotations}
	if d.Platform != "" {
		if p, err := parsePlatform(d.Platform); err == nil {
			j.Platform = &jsonPlatform{OS: p.OS, Architecture: p.Architecture, Variant: p.Variant}
		}
	}
	return j
}

// encodeIndex writes an image index.
func encodeIndex(list []Descriptor) ([]byte, error) {
	doc := struct {
		SchemaVersion int              `json:"schemaVersion"`
		MediaType     string           `json:"mediaType"`
		Manifests     []jsonDescriptor `json:"manifests"`
	}{2, MediaTypeIndex, []jsonDescriptor{}}
	for _, d := range list {
		doc.Manifests = append(doc.Manifests, d.json())
	}
	return json.Marshal(doc)
}
