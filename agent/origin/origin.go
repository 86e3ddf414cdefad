package origin

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/muster-hpc/muster/agent/internal/slots"
	"github.com/muster-hpc/muster/ztoc"
)

// A Repository is where one image's blobs and manifests come from. There are three kinds: a repository of
// a registry (with its mirrors), an OCI layout and a File. All methods may be called by many goroutines.
type Repository interface {
	// Reference is the reference the repository was opened with.
	Reference() Reference
	// Resolve fetches the manifest and config of the reference for platform ("" is this machine's) and
	// checks every digest on the way. Layers are not touched.
	Resolve(ctx context.Context, platform string) (Image, error)
	// Manifest fetches a manifest or index by tag or digest; its digest is checked.
	Manifest(ctx context.Context, tagOrDigest string) (Manifest, error)
	// Digest returns the digest of a manifest without fetching it, which registries do not count as a pull.
	Digest(ctx context.Context, tagOrDigest string) (ztoc.Digest, error)
	// PullToken returns a token with which another node can read blob d without this node's credentials. The token is
	// read-only, limited to this repository, and valid for minutes. It is empty if no authentication is needed. The
	// error is ErrUnsupported if the registry issues no such tokens.
	PullToken(ctx context.Context, d ztoc.Digest) (Credential, error)
	// Blob opens range r of blob d, or the whole blob for the zero Range. The body returns exactly the requested bytes,
	// then io.EOF. Interrupted transfers are resumed transparently, and one that cannot be resumed causes an error,
	// never a short body. The caller must verify the data, read the body from one goroutine, keep ctx alive while
	// reading, and close the body.
	Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error)
	// BlobSize returns the size of a blob, for callers that have no manifest with that size.
	BlobSize(ctx context.Context, d ztoc.Digest) (int64, error)
	// RangesIgnored reports whether all sources answer range requests with whole blobs: reading a blob once from its
	// start is then far cheaper than reading ranges of it.
	RangesIgnored() bool
	// Referrers lists the manifests that refer to subject, filtered by artifactType unless that is empty. If the
	// registry cannot list them, the result is empty and has a Reason, and the error is nil.
	Referrers(ctx context.Context, subject ztoc.Digest, artifactType string) (Referrers, error)
	// Tags lists the tags, sorted.
	Tags(ctx context.Context) ([]string, error)
	// PushBlob uploads a blob unless it is there; open may be called again after a failure.
	PushBlob(ctx context.Context, ref ztoc.BlobRef, open func() (io.ReadCloser, error)) error
	// PushManifest uploads a manifest under its digest and, if given, a tag. One with a subject is also
	// entered in the subject's fallback tag when the registry has no referrers API.
	PushManifest(ctx context.Context, mediaType string, body []byte, tag string) (ztoc.Digest, error)
}

// DefaultResolveWait is the default of Options.ResolveWait.
const DefaultResolveWait = 20 * time.Second

// Options configure a Client. The zero value is usable: anonymous, system certificates.
type Options struct {
	// Version goes into the User-Agent, "muster/VERSION".
	Version string
	// Credentials finds what to present to a host; nil is anonymous. Docker finds them where docker,
	// podman, enroot and Apptainer keep them. Called at every token fetch, so that helpers can rotate.
	Credentials Credentials
	// CertsDir holds HOST/hosts.toml files in containerd's form; "" is /etc/containerd/certs.d. A
	// directory that does not exist is an empty one.
	CertsDir string
	// ForOthers says that the client makes requests for other users, as an agent does. It then uses the headers of a hosts.toml and
	// the key of a client certificate only if all users can read their file, or if Shown proves that its user can.
	ForOthers bool
	// Shown is what Client.Secrets returned to that user.
	Shown Secrets
	// Except lists mirrors (host:port) that are skipped even if they are configured, so that a mirror does not send
	// requests to itself.
	Except []string
	// PlainHTTP lists hosts (host or host:port, "*" for all) that are contacted without TLS. Loopback hosts always are,
	// unless they turn out to require TLS.
	PlainHTTP []string
	// Networks lists the loopback, private and link-local networks that the client may connect to. Public addresses and
	// the hosts configured in CertsDir are always allowed. It is meant for a daemon, which can reach addresses that its
	// users cannot. Nil allows every address.
	Networks []netip.Prefix
	// Proxy chooses the proxy of a request; nil takes HTTP_PROXY, HTTPS_PROXY and NO_PROXY.
	Proxy func(*http.Request) (*url.URL, error)
	// MaxWait is how long a blob read retries without receiving data before it fails with ErrUnreachable. The last
	// request may add Idle to that. If it is too short, a rebooting switch kills jobs. If it is too long, a job wastes
	// its allocation waiting. The default is 5 minutes.
	MaxWait time.Duration
	// ResolveWait is the same for manifests, tokens and lists, where a person waits and may have
	// mistyped. 0 is 20 seconds. A host name that does not exist is given 3 seconds at most.
	ResolveWait time.Duration
	// MaxConns bounds the requests in flight per host, each of which takes a connection. Once the registry's bandwidth
	// is saturated, more connections slow downloads: each gets less, and slow ones are mistaken for faults. The default
	// is 32. The prefetch of a fetch.Chain leaves a quarter of them free, and is interrupted if other requests need
	// more.
	MaxConns int
	// SharesLimit, if set, is a client whose MaxConns applies to the requests of both together.
	SharesLimit *Client
	// Idle is how long a read waits for data before the connection is abandoned. The default is 10 s.
	Idle time.Duration
	// MirrorIdle is Idle for mirrors, and how long a request waits before the next endpoint is tried too. 0 is 2 s.
	MirrorIdle time.Duration
	// MinRate in bytes per second and RateWindow: a connection slower than this over a window is
	// abandoned, unless the whole host is that slow. 0 is 8 KiB/s over 5 s.
	MinRate    int64
	RateWindow time.Duration
	// OnRequest is called after each HTTP request, when its body has been read or dropped; from any
	// goroutine, so it must be quick.
	OnRequest func(Request)
}

func (o Options) withDefaults() Options {
	o.MaxWait = cmp.Or(o.MaxWait, 5*time.Minute)
	o.ResolveWait = cmp.Or(o.ResolveWait, DefaultResolveWait)
	o.Idle = cmp.Or(o.Idle, 10*time.Second)
	o.MirrorIdle = cmp.Or(o.MirrorIdle, 2*time.Second)
	o.RateWindow = cmp.Or(o.RateWindow, 5*time.Second)
	o.MinRate = cmp.Or(o.MinRate, 8<<10)
	o.MaxConns = cmp.Or(o.MaxConns, 32)
	o.CertsDir = cmp.Or(o.CertsDir, "/etc/containerd/certs.d")
	o.Version = cmp.Or(o.Version, "devel")
	if o.Proxy == nil {
		o.Proxy = http.ProxyFromEnvironment
	}
	return o
}

// A Request is one finished HTTP request.
type Request struct {
	Kind     Kind
	Method   string
	Host     string      // the registry, mirror, token server or host of a signed URL
	Digest   ztoc.Digest // of the blob or manifest asked for by digest
	Range    ztoc.Range  // requested range; zero for the whole blob
	Status   int         // 0 if there was no response
	Bytes    int64       // body bytes received
	Mirror   bool        // to a mirror or a host it redirected to
	Signed   bool        // to a host that was redirected to
	Attempt  int         // 0 for the first try of an operation
	Waited   time.Duration
	Duration time.Duration // time until the end of the body; Waited is the time until the response header
	Err      error
}

// Kind is what a request was for.
type Kind string

// The kinds of request.
const (
	KindManifest  Kind = "manifest"
	KindBlob      Kind = "blob"
	KindToken     Kind = "token"
	KindReferrers Kind = "referrers"
	KindTags      Kind = "tags"
	KindUpload    Kind = "upload"
)

// Stats are counts since the Client was made.
type Stats struct {
	Requests  int64 // HTTP requests, tokens and redirected ones included
	Bytes     int64 // of bodies received
	Blobs     int64 // blob requests with status 200 or 206
	BlobBytes int64
	Skipped   int64 // bytes received and dropped because a server ignored Range
	Failures  int64 // requests without a usable response, not counting 404
	Resumed   int64 // bodies that broke and were resumed
	Throttled int64 // responses with status 429
	Tokens    int64 // token fetches
}

// A Client accesses registries for all repositories of a process. It keeps connections, tokens and what it learned
// about hosts.
type Client struct {
	//lint:ignore U1000 package seam uses it through a promoted method
	socketsSlot

	o      Options
	slots  *slots.Pool
	certs  *certsDir
	warned *lru.Cache[string, bool] // by message

	fallbackPause time.Duration // delay between writing a fallback tag and checking that it was not overwritten

	mu        sync.Mutex
	upstreams *lru.Cache[string, *upstream] // by registry and settings
	clients   map[string]*http.Client       // keyed by TLS and dial settings; see httpClient

	n struct {
		requests, bytes, blobs, blobBytes, skipped, failures, resumed, throttled, tokens atomic.Int64
	}
}

// New makes a client. It touches neither network nor disk.
func New(o Options) (*Client, error) {
	o = o.withDefaults()
	if o.MaxConns < 1 || o.MaxWait < 0 || o.ResolveWait < 0 || o.Idle < 0 || o.MinRate < 0 {
		return nil, &Error{Message: "negative limits", Err: ErrUsage}
	}
	pool := slots.NewPool(o.MaxConns)
	if o.SharesLimit != nil {
		pool = o.SharesLimit.slots
	}
	return &Client{
		o: o, slots: pool, certs: &certsDir{dir: o.CertsDir}, warned: newCache[string, bool](),
		upstreams: newCache[string, *upstream](), clients: map[string]*http.Client{}, fallbackPause: 200 * time.Millisecond,
	}, nil
}

// Repository opens the repository of ref. It reads the host's configuration, but sends no request.
func (c *Client) Repository(ref Reference) (Repository, error) {
	if ref.File != "" {
		// Callers use OpenFile, so that a daemon never opens a user's path with its own permissions by accident.
		return nil, usage(ref.String(), "an image file cannot be used here", "name an image in a registry")
	}
	if ref.URL != "" {
		return c.webRepository(ref)
	}
	if ref.Layout != "" {
		return openLayout(ref)
	}
	if ref.Registry == "" || ref.Repository == "" {
		return nil, usage(ref.String(), "an empty reference", "use ParseReference")
	}
	u, err := c.upstream(ref)
	if err != nil {
		return nil, err
	}
	return &remote{c: c, up: u, ref: ref}, nil
}

// Close closes idle connections. Open bodies remain readable.
func (c *Client) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, client := range c.clients {
		client.CloseIdleConnections()
	}
	return nil
}

// Stats are the counts so far.
func (c *Client) Stats() Stats {
	n := &c.n
	return Stats{
		Requests: n.requests.Load(), Bytes: n.bytes.Load(), Blobs: n.blobs.Load(), BlobBytes: n.blobBytes.Load(),
		Skipped: n.skipped.Load(), Failures: n.failures.Load(), Resumed: n.resumed.Load(),
		Throttled: n.throttled.Load(), Tokens: n.tokens.Load(),
	}
}

func (c *Client) record(r Request) {
	n := &c.n
	n.requests.Add(1)
	n.bytes.Add(r.Bytes)
	if r.Kind == KindBlob && (r.Status == http.StatusOK || r.Status == http.StatusPartialContent) {
		n.blobs.Add(1)
		n.blobBytes.Add(r.Bytes)
	}
	if r.Kind == KindToken {
		n.tokens.Add(1)
	}
	if r.Status == http.StatusTooManyRequests {
		n.throttled.Add(1)
	}
	if r.Status == 0 || r.Status >= 500 || r.Status == http.StatusTooManyRequests || r.Err != nil {
		n.failures.Add(1)
	}
	if c.o.OnRequest != nil {
		c.o.OnRequest(r)
	}
}

// ReadBlob fetches a whole small blob and checks its digest and size. A blob larger than limit is rejected without a request.
func ReadBlob(ctx context.Context, repo Repository, d Descriptor, limit int64) ([]byte, error) {
	if d.Size > limit {
		return nil, &Error{
			Op: "blob " + string(d.Digest), Image: repo.Reference().String(),
			Message: fmt.Sprintf("%d bytes; the limit is %d", d.Size, limit), Err: ErrUnsupported,
		}
	}
	if d.Size == 0 {
		if d.Digest == ztoc.DigestOf(nil) {
			return nil, nil
		}
		return nil, &Error{Op: "blob " + string(d.Digest), Image: repo.Reference().String(), Message: "its descriptor wrongly gives size 0", Err: ErrDigest}
	}
	rc, err := repo.Blob(ctx, d.Digest, ztoc.Range{End: d.Size})
	if err != nil {
		return nil, err
	}
	defer rc.Close()
	b := make([]byte, d.Size)
	if _, err := io.ReadFull(rc, b); err != nil {
		return nil, err
	}
	if got := ztoc.DigestOf(b); got != d.Digest {
		return nil, &Error{Op: "blob " + string(d.Digest), Image: repo.Reference().String(), Message: "its bytes hash to " + string(got), Err: ErrDigest}
	}
	return b, nil
}
