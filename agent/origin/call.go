package origin

import (
	"context"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// A capability is what an endpoint must support to receive a call.
type capability int

const (
	needPull capability = iota
	needResolve
	needPush
)

// A call is one registry API operation, which any capable endpoint may serve.
type call struct {
	kind   Kind
	op     string // description for error messages
	method string // "" is GET
	path   string // below the repository: "manifests/latest"
	abs    *url.URL
	query  url.Values
	header http.Header
	body   func() (io.ReadCloser, error) // nil: none
	size   int64
	need   capability
	digest ztoc.Digest
	rng    ztoc.Range // range of a blob; zero means the whole blob
	status []int      // accepted status codes besides 200
	probe  bool       // a HEAD request that some registries refuse although they allow the GET
	tried  int
	slow   chan<- struct{} // signalled when the endpoint is slow to respond; may be nil
}

// download reports whether c fetches bytes of a blob.
func (c *call) download() bool { return c.kind == KindBlob && c.method == "" }

// optional reports whether a failure of c should not put the endpoint in back-off.
func (c *call) optional(ctx context.Context) bool { return c.kind == KindReferrers || isOptional(ctx) }

func (c *call) acceptsStatus(status int) bool {
	return status == http.StatusOK || slices.Contains(c.status, status)
}

// A retryBudget limits how long an operation is retried without making progress.
type retryBudget struct {
	max   time.Duration
	since time.Time
	tries int // failures since the last progress
}

func newRetryBudget(d time.Duration) *retryBudget { return &retryBudget{max: d, since: time.Now()} }

// progress resets the budget.
func (p *retryBudget) progress() { p.since, p.tries = time.Now(), 0 }

// A retryPolicy says how a call continues after one endpoint has failed.
type retryPolicy int

const (
	tryOtherEndpoint retryPolicy = iota // final for this endpoint, but another may succeed
	retryLater                          // temporary: retry this endpoint or another
)

// An endpointError is the failure of a call at one endpoint.
type endpointError struct {
	retryPolicy retryPolicy
	after       time.Duration // minimum delay before a retry; 0 means the normal back-off
	err         *Error
}

func (r *endpointError) Error() string { return r.err.Error() }
func (r *endpointError) Unwrap() error { return r.err }

// path is the path of a call below an endpoint's root.
func (r *remote) path(c *call) string { return r.ref.Repository + "/" + c.path }

// url returns the URL of a call under the API root of e.
func (e *endpoint) url(root *url.URL, ref Reference, c *call) *url.URL {
	q := url.Values{}
	maps.Copy(q, c.query)
	if e.cfg.ns != "" && c.need != needPush {
		q.Set("ns", e.cfg.ns)
	}
	path := c.path
	if e.cfg.tag != "" && path == "manifests/"+ref.Tag {
		path = "manifests/" + e.cfg.tag
	}
	u := root.JoinPath(e.repository(ref), path)
	if c.abs != nil {
		cp := *c.abs // keep the query verbatim, because it may be signed
		u = &cp
	}
	if extra := q.Encode(); extra != "" {
		u.RawQuery = strings.TrimPrefix(u.RawQuery+"&"+extra, "&")
	}
	return u
}
