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

// What an endpoint must be capable of to be asked.
type need int

const (
	needPull need = iota
	needResolve
	needPush
)

// A call is one question to a registry, whichever of its endpoints answers.
type call struct {
	kind   Kind
	op     string // for people
	method string // "" is GET
	path   string // below the repository: "manifests/latest"
	abs    *url.URL
	query  url.Values
	header http.Header
	body   func() (io.ReadCloser, error) // nil: none
	size   int64
	need   need
	digest ztoc.Digest
	rng    ztoc.Range // of a blob; zero: all
	status []int      // what is an answer, besides 200
	probe  bool       // a HEAD request that some registries refuse although they allow the GET
	tried  int
	slow   chan<- struct{} // signalled when the endpoint is slow to respond; may be nil
}

// download reports whether c fetches bytes of a blob.
func (c *call) download() bool { return c.kind == KindBlob && c.method == "" }

// optional reports whether a failure of c leaves the endpoint's standing unchanged.
func (c *call) optional(ctx context.Context) bool { return c.kind == KindReferrers || isOptional(ctx) }

func (c *call) answers(status int) bool {
	return status == http.StatusOK || slices.Contains(c.status, status)
}

// patience is how long one operation has got nothing useful.
type patience struct {
	max   time.Duration
	since time.Time
	tries int // failures since then
}

func newPatience(d time.Duration) *patience { return &patience{max: d, since: time.Now()} }

// progress starts the patience afresh.
func (p *patience) progress() { p.since, p.tries = time.Now(), 0 }

// A verdict is what a failure of one endpoint means for the call.
type verdict int

const (
	elsewhere verdict = iota // this endpoint has said no; another may say yes
	again                    // nobody has said no: ask again, here or elsewhere
)

// A refusal is one endpoint's failure to answer.
type refusal struct {
	verdict verdict
	after   time.Duration // not before this; 0: as the back-off says
	err     *Error
}

func (r *refusal) Error() string { return r.err.Error() }
func (r *refusal) Unwrap() error { return r.err }

// path is the path of a call below an endpoint's root.
func (r *remote) path(c *call) string { return r.ref.Repository + "/" + c.path }

// url is where a call goes at an endpoint whose root is root.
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
		cp := *c.abs // its query is kept to the letter: it may be signed
		u = &cp
	}
	if extra := q.Encode(); extra != "" {
		u.RawQuery = strings.TrimPrefix(u.RawQuery+"&"+extra, "&")
	}
	return u
}
