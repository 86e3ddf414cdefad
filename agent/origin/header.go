package origin

import (
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// A challenge is one offer of a WWW-Authenticate header.
type challenge struct {
	scheme string            // lower case
	params map[string]string // keys in lower case
}

// maxHeader limits how much of a header value is parsed. A longer value is not an error.
const maxHeader = 16 << 10

// challengeItem matches a scheme, or a parameter with a quoted or a bare value.
var challengeItem = regexp.MustCompile(`^[ \t,]*([\w!#$%&'*+.^|~/\x60-]+)([ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|([^, \t]*)))?`)

var quotedPair = regexp.MustCompile(`\\(.)`)

// parseChallenges reads the value of one WWW-Authenticate header (RFC 9110 section 11.6.1), up to anything malformed.
// Unlike containerd's parser, it finds every challenge of a header, as in "Negotiate, Basic realm=x".
func parseChallenges(s string) (out []challenge) {
	for s = s[:min(len(s), maxHeader)]; ; {
		m := challengeItem.FindStringSubmatch(s)
		switch {
		case m == nil || strings.HasPrefix(m[4], `"`):
			return out
		case m[2] == "" || out == nil:
			out = append(out, challenge{strings.ToLower(m[1]), map[string]string{}})
		default:
			out[len(out)-1].params[strings.ToLower(m[1])] = quotedPair.ReplaceAllString(m[3], "$1") + m[4]
		}
		s = s[len(m[0]):]
	}
}

// contentRange is a parsed Content-Range header: bytes [start, end) of a blob. size is -1 if unknown.
type contentRange struct{ start, end, size int64 }

var contentRangeValue = regexp.MustCompile(`^\s*bytes ([^-]*)-([^/]*)/(.*?)\s*$`)

func parseContentRange(s string) (contentRange, bool) {
	m := contentRangeValue.FindStringSubmatch(s)
	if m == nil {
		return contentRange{}, false
	}
	start, ok1 := number(m[1])
	last, ok2 := number(m[2])
	size, ok3 := number(m[3])
	if m[3] == "*" {
		size = -1
	}
	return contentRange{start, last + 1, size}, ok1 && ok2 && start <= last && (m[3] == "*" || ok3 && last < size)
}

// isMislabeledPart reports whether a response with status 200 holds only the part that its Content-Range describes, as
// those of some proxies do.
func isMislabeledPart(r *http.Response) bool {
	cr, ok := parseContentRange(r.Header.Get("Content-Range"))
	length := cr.end - cr.start
	return ok && r.StatusCode == http.StatusOK && length != cr.size && (r.ContentLength < 0 || r.ContentLength == length)
}

// number reads a plain decimal below 2^62.
func number(s string) (int64, bool) {
	s = strings.TrimSpace(s)
	if s == "" || s[0] < '0' || s[0] > '9' {
		return 0, false
	}
	n, err := strconv.ParseInt(s, 10, 64)
	return n, err == nil && n < 1<<62
}

var linkToNext = regexp.MustCompile(`(?i)<([^>]*)>(?:[^<]*;)?\s*rel\s*=\s*"?next"?\s*(?:[;,]|$)`)

// nextLink finds the target of rel="next" in a Link header (RFC 8288).
func nextLink(h http.Header) string {
	for _, v := range h.Values("Link") {
		if m := linkToNext.FindStringSubmatch(v); m != nil && len(v) <= maxHeader {
			return m[1]
		}
	}
	return ""
}

// retryAfter reads Retry-After: seconds, or a date. 0 if there is none. It is never more than a day.
func retryAfter(h http.Header, now time.Time) time.Duration {
	v := strings.TrimSpace(h.Get("Retry-After"))
	d := time.Duration(0)
	if n, ok := number(v); ok {
		d = time.Duration(min(n, 86400)) * time.Second
	} else if t, err := http.ParseTime(v); err == nil {
		d = t.Sub(now)
	}
	return min(max(d, 0), 24*time.Hour)
}
