package mirror

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// answer sends a document, or what HEAD, Range and If-None-Match ask of it.
func answer(w http.ResponseWriter, r *http.Request, mediaType string, b []byte) {
	w.Header().Set("Content-Type", mediaType)
	l := &lateWriter{ResponseWriter: w}
	http.ServeContent(l, r, "", time.Time{}, bytes.NewReader(b))
	l.end()
}

func (h *Handler) blob(w http.ResponseWriter, r *http.Request, q Request, d ztoc.Digest) {
	b, err := h.Source.Blob(r.Context(), q, d, wanted(r))
	if err != nil {
		h.Done(Missed)
		h.fail(w, r, "BLOB_UNKNOWN", err)
		return
	}
	defer b.Close()
	w.Header().Set("Docker-Content-Digest", string(d))
	w.Header().Set("Etag", strconv.Quote(string(d)))
	w.Header().Set("Content-Type", "application/octet-stream")
	if strings.Contains(r.Header.Get("Range"), ",") {
		r.Header.Del("Range") // several: http.ServeContent would read them in a goroutine that may outlive b
	}
	body := &reader{ctx: r.Context(), b: b, d: d, sum: sha256.New()}
	l := &lateWriter{ResponseWriter: w}
	http.ServeContent(l, r, "", time.Time{}, body)
	switch {
	case r.Context().Err() != nil: // the client has gone
	case body.err == nil:
		l.end()
		h.Done(Served)
	case l.sent:
		h.Done(Broken)
		h.Log.Warn("mirror: a response was aborted", "blob", d, "image", q.Name(), "cause", body.err)
		panic(http.ErrAbortHandler) // ends the connection, and nothing else
	default:
		h.Done(Missed)
		for _, k := range []string{"Docker-Content-Digest", "Etag", "Accept-Ranges", "Content-Range"} {
			w.Header().Del(k)
		}
		h.fail(w, r, "BLOB_UNKNOWN", body.err)
	}
}

// wanted is what a request will read, as far as that is easy to see: http.ServeContent decides.
func wanted(r *http.Request) ztoc.Range {
	w := ztoc.Range{End: math.MaxInt64}
	from, to, ok := strings.Cut(strings.TrimPrefix(r.Header.Get("Range"), "bytes="), "-")
	if start, err := strconv.ParseInt(from, 10, 64); ok && err == nil {
		w.Start = start
		if last, err := strconv.ParseInt(to, 10, 64); err == nil && last >= start && last < w.End {
			w.End = last + 1
		}
	}
	return w
}

// A lateWriter keeps the header back until there is a byte to send, and makes OCI's error of what http.ServeContent says to ranges that are not there.
type lateWriter struct {
	http.ResponseWriter
	status int
	sent   bool
}

func (l *lateWriter) WriteHeader(status int) { l.status = status }

func (l *lateWriter) Write(p []byte) (int, error) {
	if l.status == http.StatusRequestedRangeNotSatisfiable {
		return len(p), nil
	}
	if !l.sent {
		l.sent = true
		l.ResponseWriter.WriteHeader(l.status)
	}
	return l.ResponseWriter.Write(p)
}

// end sends a header to which no byte belongs.
func (l *lateWriter) end() {
	if l.status == http.StatusRequestedRangeNotSatisfiable {
		refuse(l.ResponseWriter, l.status, "RANGE_INVALID", "the range starts past the end of the blob")
		return
	}
	if !l.sent {
		l.sent = true
		l.ResponseWriter.WriteHeader(l.status)
	}
}

// step is how many bytes of a blob are waited for, and held, at once.
const step = 256 << 10

// errWrong says that a blob's bytes are not what its digest names.
var errWrong = errors.New("the data does not match the blob's digest")

// A reader reads a Blob as http.ServeContent wants it.
type reader struct {
	ctx context.Context
	b   Blob
	d   ztoc.Digest
	off int64
	buf []byte // of the blob, up to off+len(buf)
	err error  // sticky

	sum    hash.Hash
	summed int64 // bytes [0, summed) are in sum
}

func (r *reader) Seek(off int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		off += r.off
	case io.SeekEnd:
		off += r.b.Size()
	}
	if off < 0 {
		return 0, fmt.Errorf("seek to %d", off)
	}
	if off != r.off {
		r.buf = nil
	}
	r.off = off
	return off, nil
}

func (r *reader) Read(p []byte) (int, error) {
	if r.err == nil && len(r.buf) == 0 {
		if r.off >= r.b.Size() {
			return 0, io.EOF
		}
		r.err = r.fill(len(p))
	}
	if r.err != nil {
		return 0, r.err
	}
	n := copy(p, r.buf)
	r.buf = r.buf[n:]
	r.off += int64(n)
	return n, nil
}

// fill gets the next bytes: a step for who reads on, no more than wanted for who asks for little.
func (r *reader) fill(want int) error {
	n := int64(want)
	if want >= 32<<10 { // what io.Copy asks for at most
		n = step
	}
	p := make([]byte, min(n, r.b.Size()-r.off))
	if err := r.b.ReadAt(r.ctx, p, r.off); err != nil {
		return err
	}
	if r.off == r.summed {
		r.sum.Write(p)
		r.summed += int64(len(p))
		if r.summed == r.b.Size() {
			right := ztoc.DigestFromSum([sha256.Size]byte(r.sum.Sum(nil))) == r.d
			r.b.Judge(right)
			if !right {
				return errWrong
			}
		}
	}
	r.buf = p
	return nil
}
