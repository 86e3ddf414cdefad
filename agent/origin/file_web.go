package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// A webFile is an image file on a web server. It is read like a registry's blob, with the same retries, redirects, proxy
// and network restrictions, but never with credentials.
type webFile struct {
	remote    *remote
	url       *url.URL
	size      int64
	validator string // the ETag or modification time; empty if the server sends neither

	block   []byte // the latest that Read fetched: parsers make many small reads
	blockAt int64
}

const webBlock = 64 << 10

// webRepository returns the repository of ref.URL.
func (c *Client) webRepository(ref Reference) (Repository, error) {
	u, err := url.Parse(ref.URL)
	if err != nil {
		return nil, usage(ref.URL, "not a web address", "")
	}
	if u.Scheme == "http" && !c.plain(u.Host) {
		return nil, usage(ref.URL, "an address without TLS", "write https:// (without TLS, jobs need the site's origin.plain-http, "+
			"and 'muster run' needs --origin-plain-http "+u.Host+")")
	}
	h, err := c.webHost(u)
	if err != nil {
		return nil, err
	}
	h = c.permitted(h)
	c.mu.Lock()
	defer c.mu.Unlock()
	up := &upstream{registry: u.Host, endpoints: []*endpoint{c.endpoint(h)}, lastSource: newCache[ztoc.Digest, *endpoint]()}
	f := OpenFile(ref, FileOptions{})
	f.identify = true
	f.connect = func(ctx context.Context) (fileHandle, error) {
		w := &webFile{remote: &remote{c: c, up: up, ref: ref}, url: u}
		return w, w.probe(ctx)
	}
	return f, nil
}

// webHost returns the configuration of a web server, which has only the certificates of its hosts.toml.
func (c *Client) webHost(u *url.URL) (hostConfig, error) {
	f, err := c.hostsFile(u.Host)
	h := f.server
	if h.base.Host != u.Host {
		h = hostConfig{}
	}
	h.base, h.header, h.ns = url.URL{Scheme: u.Scheme, Host: u.Host}, nil, ""
	h.pull, h.anonymous, h.eitherScheme = true, true, false
	return h, err
}

// locateByContent is locate for a web file that is named by its content, without resolving it again, which would download
// all of it. The caller verifies what it reads.
func (f *File) locateByContent(ctx context.Context, _ ztoc.Digest) (ztoc.Range, Image, error) {
	f.mu.Lock()
	h := f.held
	f.mu.Unlock()
	if h == nil {
		var err error
		if h, err = f.connect(ctx); err != nil {
			return ztoc.Range{}, Image{}, f.classify(err)
		}
		f.hold(h) // it needs no closing otherwise
	}
	source := h.source()
	return ztoc.Range{End: source.Version.Size}, Image{File: &source}, nil
}

// probe learns the file's size and version.
func (w *webFile) probe(ctx context.Context) error {
	c := &call{
		kind: KindBlob, op: "file", abs: w.url, need: needPull, digest: w.key(), rng: ztoc.Range{End: 1},
		header: http.Header{"Range": {"bytes=0-0"}}, status: []int{http.StatusPartialContent},
	}
	a, err := w.remote.do(ctx, c, newRetryBudget(w.remote.c.o.ResolveWait))
	if e, ok := errors.AsType[*Error](err); ok && !Unavailable(err) {
		advised := *e
		advised.Next, advised.jobRemedy = w.advice("check the address; if it needs credentials, download the file"), ""
		return &advised
	} else if err != nil {
		return err
	}
	defer a.drop(nil)
	if strings.HasPrefix(a.Header.Get("Content-Type"), "text/html") {
		return usage(w.url.String(), "a web page, not an image file", w.advice("check the address"))
	}
	cr, ok := parseContentRange(a.Header.Get("Content-Range"))
	if a.StatusCode != http.StatusPartialContent || !ok || cr.size < 0 {
		return &Error{Message: "the server does not send ranges of this file", Next: "download it, and give its path", Err: ErrUnsupported}
	}
	w.size, w.validator = cr.size, validatorOf(a.Header)
	return nil
}

// advice adds what to do if the address was meant as the name of an image in a registry.
func (w *webFile) advice(first string) string {
	name := w.url.Host + w.url.Path
	if _, err := ParseReference(name); err != nil || HasImageExtension(name) {
		return first
	}
	return first + "; an image in a registry is written " + name
}

func validatorOf(h http.Header) string { return cmp.Or(h.Get("ETag"), h.Get("Last-Modified")) }

// key stands for the file where the client remembers something by a blob's digest, such as a redirect.
func (w *webFile) key() ztoc.Digest { return ztoc.DigestOf([]byte(w.url.String())) }

func (w *webFile) source() FileSource { return FileSource{Version: userfile.Version{Size: w.size}} }

func (w *webFile) identity() string { return fmt.Sprintf("%q %d %q", w.url, w.size, w.validator) }

func (w *webFile) open(ctx context.Context, r ztoc.Range) (io.ReadCloser, error) {
	if r.Empty() {
		return bytesBody(nil), nil
	}
	return w.remote.openBody(ctx, w.key(), r, w)
}

// sent reports whether a response is from the version that was probed.
func (w *webFile) sent(a *response) bool {
	size := a.ContentLength
	if cr, ok := parseContentRange(a.Header.Get("Content-Range")); ok {
		size = cr.size
	}
	return validatorOf(a.Header) == w.validator && (size < 0 || size == w.size)
}

// Read is only for resolving, and not safe for concurrent use.
func (w *webFile) Read(ctx context.Context, p []byte, off int64) (int, error) {
	want := ztoc.Range{Start: off, End: off + int64(len(p))}.Intersect(ztoc.Range{End: w.size})
	if want.Empty() {
		return 0, io.EOF
	}
	if have := (ztoc.Range{Start: w.blockAt, End: w.blockAt + int64(len(w.block))}); !have.Contains(want) {
		r := want.Widen(webBlock, w.size)
		body, err := w.open(ctx, r)
		if err != nil {
			return 0, err
		}
		defer body.Close()
		block := make([]byte, r.Len())
		if _, err := io.ReadFull(body, block); err != nil {
			return 0, err
		}
		w.block, w.blockAt = block, r.Start
	}
	n := copy(p, w.block[off-w.blockAt:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (w *webFile) Close() error { return nil }
