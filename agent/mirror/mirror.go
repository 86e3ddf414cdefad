package mirror

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A Source has what clients ask for. Each Request is answered for its own credentials. Errors are those of package origin; one that is not of
// them says that nothing can be done here. Its methods may be called at the same time.
type Source interface {
	Manifest(ctx context.Context, r Request, tagOrDigest string) (origin.Manifest, error)
	// Blob opens a blob that the client may have. want is what will be read of it, all of it being [0, math.MaxInt64). Close it.
	Blob(ctx context.Context, r Request, d ztoc.Digest, want ztoc.Range) (Blob, error)
	Referrers(ctx context.Context, r Request, subject ztoc.Digest, artifactType string) (origin.Referrers, error)
	// Tags are sorted.
	Tags(ctx context.Context, r Request) ([]string, error)
}

// A Blob is a blob while a client reads it.
type Blob interface {
	Size() int64
	// ReadAt fills p from off, waiting for what has not arrived. It is called by one goroutine at a time.
	ReadAt(ctx context.Context, p []byte, off int64) error
	// Judge tells whether all bytes, as they were read, have the blob's digest.
	Judge(right bool)
	Close() error
}

// An Outcome is how a request ended, for who counts.
type Outcome string

// The outcomes.
const (
	Served Outcome = "served"
	Missed Outcome = "missed" // the client is sent to the registry, or told what that says
	Broken Outcome = "broken" // the answer had begun and was cut off
)

// A Handler answers clients.
type Handler struct {
	Source   Source
	Registry string // of requests that name none: "docker.io"
	// Done is told how each request for a manifest or blob ended. It must not block.
	Done func(Outcome)
	Log  *slog.Logger
}

var _ http.Handler = (*Handler)(nil)

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w = timely{w, http.NewResponseController(w)}
	w.Header().Set("Docker-Distribution-Api-Version", "registry/2.0")
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		w.Header().Set("Allow", "GET, HEAD")
		refuse(w, http.StatusMethodNotAllowed, "UNSUPPORTED", "this is a mirror: push to the registry itself")
		return
	}
	if r.URL.Path == "/v2/" || r.URL.Path == "/v2" {
		// Podman and skopeo show credentials only when this answer names a scheme; for others a challenge in a 200 is none.
		w.Header().Set("Www-Authenticate", challenge)
		answer(w, r, "application/json", []byte("{}"))
		return
	}
	p, ok := parsePath(r.URL.Path)
	if !ok {
		refuse(w, http.StatusNotFound, "UNSUPPORTED", "no such endpoint")
		return
	}
	if p.name == ProbeRepository {
		probe(w, r)
		return
	}
	q, ok := whom(p.name, r.URL.Query(), h.Registry)
	if !ok {
		refuse(w, http.StatusNotFound, "NAME_INVALID", "not the name of a repository and its registry")
		return
	}
	q.Credential = credential(r)
	var d ztoc.Digest
	if p.kind == kindBlob || p.kind == kindReferrers {
		var err error
		if d, err = ztoc.ParseDigest(p.reference); err != nil {
			if reDigest.MatchString(p.reference) && !strings.HasPrefix(p.reference, "sha256:") {
				refuse(w, http.StatusNotFound, "BLOB_UNKNOWN", "only sha256 digests are supported")
				return
			}
			refuse(w, http.StatusBadRequest, "DIGEST_INVALID", "not a digest")
			return
		}
	}
	switch p.kind {
	case kindManifest:
		h.manifest(w, r, q, p.reference)
	case kindBlob:
		h.blob(w, r, q, d)
	case kindReferrers:
		h.referrers(w, r, q, d)
	case kindTags:
		h.tags(w, r, q, p.name)
	}
}

// A pull from ProbeRepository tests whether a containerd uses the mirror: it then fails with ProbeStatus, which no
// registry sends. The mirror answers by itself.
const (
	ProbeRepository = "muster-mirror-probe"
	ProbeStatus     = http.StatusTeapot
)

func probe(w http.ResponseWriter, r *http.Request) {
	status := http.StatusNotFound
	if r.URL.Query().Has("ns") { // containerd sends it only to mirrors
		status = ProbeStatus
	}
	refuse(w, status, "NAME_UNKNOWN", "this name only tests the mirror")
}

func (h *Handler) manifest(w http.ResponseWriter, r *http.Request, q Request, reference string) {
	if _, err := ztoc.ParseDigest(reference); err != nil && !reTag.MatchString(reference) {
		refuse(w, http.StatusNotFound, "MANIFEST_UNKNOWN", "neither a tag nor a sha256 digest")
		return
	}
	m, err := h.Source.Manifest(r.Context(), q, reference)
	if err != nil {
		h.Done(Missed)
		h.fail(w, r, "MANIFEST_UNKNOWN", err)
		return
	}
	w.Header().Set("Docker-Content-Digest", string(m.Digest))
	w.Header().Set("Etag", strconv.Quote(string(m.Digest)))
	answer(w, r, m.MediaType, m.Body)
	h.Done(Served)
}

// TakeWithin is how long a client may take for what one write sends, 32 KiB of a blob. One that stops reading would keep its place and what it reads for ever. It
// is also the http.Server's WriteTimeout, which begins anew with each request.
const TakeWithin = time.Minute

// A timely writer gives each write its own time: an answer may have to be waited for, and may be long.
type timely struct {
	http.ResponseWriter
	c *http.ResponseController
}

func (t timely) WriteHeader(status int) {
	t.more()
	t.ResponseWriter.WriteHeader(status)
}

func (t timely) Write(p []byte) (int, error) {
	t.more()
	return t.ResponseWriter.Write(p)
}

func (t timely) more() { _ = t.c.SetWriteDeadline(time.Now().Add(TakeWithin)) } // not every writer has deadlines

// index is an OCI image index as the referrers API answers it.
type index struct {
	SchemaVersion int          `json:"schemaVersion"`
	MediaType     string       `json:"mediaType"`
	Manifests     []descriptor `json:"manifests"`
}

type descriptor struct {
	MediaType    string            `json:"mediaType"`
	Digest       ztoc.Digest       `json:"digest"`
	Size         int64             `json:"size"`
	ArtifactType string            `json:"artifactType,omitempty"`
	Annotations  map[string]string `json:"annotations,omitempty"`
}

func (h *Handler) referrers(w http.ResponseWriter, r *http.Request, q Request, subject ztoc.Digest) {
	artifactType := r.URL.Query().Get("artifactType")
	list, err := h.Source.Referrers(r.Context(), q, subject, artifactType)
	if err == nil && list.Unsure {
		err = errors.New(list.Reason) // an empty list would say that there are no signatures
	}
	if err != nil {
		h.fail(w, r, "MANIFEST_UNKNOWN", err)
		return
	}
	out := index{SchemaVersion: 2, MediaType: origin.MediaTypeIndex, Manifests: []descriptor{}}
	for _, d := range list.Manifests {
		out.Manifests = append(out.Manifests, descriptor{d.MediaType, d.Digest, d.Size, d.ArtifactType, d.Annotations})
	}
	if artifactType != "" {
		w.Header().Set("OCI-Filters-Applied", "artifactType")
	}
	document(w, r, origin.MediaTypeIndex, out)
}

func (h *Handler) tags(w http.ResponseWriter, r *http.Request, q Request, name string) {
	query := r.URL.Query()
	most := math.MaxInt
	if s := query.Get("n"); s != "" {
		n, err := strconv.Atoi(s)
		if err != nil || n < 0 {
			refuse(w, http.StatusBadRequest, "PAGINATION_NUMBER_INVALID", "n must be a number of tags")
			return
		}
		most = n
	}
	tags, err := h.Source.Tags(r.Context(), q)
	if err != nil {
		h.fail(w, r, "NAME_UNKNOWN", err)
		return
	}
	if last := query.Get("last"); last != "" {
		i, found := slices.BinarySearch(tags, last)
		if found {
			i++
		}
		tags = tags[i:]
	}
	if len(tags) > most {
		tags = tags[:most]
		if most > 0 {
			next := url.Values{"n": {query.Get("n")}, "last": {tags[most-1]}}
			if ns := query.Get("ns"); ns != "" {
				next.Set("ns", ns)
			}
			w.Header().Set("Link", fmt.Sprintf(`</v2/%s/tags/list?%s>; rel="next"`, name, next.Encode()))
		}
	}
	document(w, r, "application/json", struct {
		Name string   `json:"name"`
		Tags []string `json:"tags"`
	}{name, append([]string{}, tags...)})
}

func document(w http.ResponseWriter, r *http.Request, mediaType string, v any) {
	b, err := json.Marshal(v)
	if err != nil {
		refuse(w, http.StatusNotFound, "UNKNOWN", err.Error())
		return
	}
	answer(w, r, mediaType, b)
}

// challenge asks for what the registry would take.
const challenge = `Basic realm="the registry's user and password"`

// fail says what an error means to a client. unknown is OCI's code for what was not found.
func (h *Handler) fail(w http.ResponseWriter, r *http.Request, unknown string, err error) {
	if r.Context().Err() != nil {
		return // nobody listens
	}
	h.Log.Debug("mirror: not served", "path", r.URL.Path, "registry", r.URL.Query().Get("ns"), "cause", err)
	var said *origin.Error
	switch {
	case errors.Is(err, origin.ErrTooMany):
		after := time.Second
		if errors.As(err, &said) {
			after = max(after, said.RetryAfter)
		}
		w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(after.Seconds()))))
		refuse(w, http.StatusTooManyRequests, "TOOMANYREQUESTS", err.Error())
	case errors.Is(err, origin.ErrUnauthorized):
		w.Header().Set("Www-Authenticate", challenge)
		refuse(w, http.StatusUnauthorized, "UNAUTHORIZED", err.Error())
	default:
		refuse(w, http.StatusNotFound, unknown, err.Error())
	}
}

// refuse answers with OCI's list of errors.
func refuse(w http.ResponseWriter, status int, code, message string) {
	type problem struct {
		Code    string `json:"code"`
		Message string `json:"message"`
	}
	b, _ := json.Marshal(struct { // strings only: it cannot fail
		Errors []problem `json:"errors"`
	}{[]problem{{code, message}}})
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", strconv.Itoa(len(b)))
	w.WriteHeader(status)
	_, _ = w.Write(b) // nothing is written for HEAD
}
