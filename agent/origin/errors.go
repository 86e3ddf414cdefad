package origin

import (
	"cmp"
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
)

// Errors that callers can test for with errors.Is. Except for context errors, every error of this package wraps one of them.
var (
	ErrUsage        = errors.New("wrong usage")                   // an invalid name or option
	ErrNotFound     = errors.New("not found")                     // the origin responded that the object does not exist
	ErrUnauthorized = errors.New("not authorised")                // no credentials, or they were refused
	ErrUnreachable  = errors.New("registry unreachable")          // no usable response before the timeout
	ErrTooMany      = errors.New("too many requests")             // rate limiting lasts beyond the timeout
	ErrDigest       = errors.New("content does not match digest") // the content or size differs from its descriptor
	ErrProtocol     = errors.New("unusable answer")               // an invalid response, and no other endpoint succeeded
	ErrPlatform     = errors.New("no such platform")              // the image exists, not for this platform
	ErrUnsupported  = errors.New("not supported")                 // a format muster does not handle: schema 1, foreign layers, artifacts
)

// An Error describes a failed operation: the request, the host, the response and a remedy. It never contains
// credentials or the query of a URL, which may be a signature.
type Error struct {
	Op      string // the operation: "manifest latest", "blob sha256:…"
	Image   string // the image reference
	Host    string // the host that was contacted
	Status  int    // HTTP status; 0 if there was none
	Message string // the registry's message, shortened, or the transport error
	Next    string // suggested remedy; may be empty
	Err     error  // one of the sentinels
	Cause   error  // underlying error, for errors.Is and As; may be nil

	RetryAfter time.Duration // the delay that the host requested; 0 if none

	jobRemedy string // replaces Next for the user of a job; see Explain
	retries   string // how often the request was repeated, for the log
}

func (e *Error) Error() string {
	if next := cmp.Or(e.Next, defaultRemedy[e.Err]); next != "" {
		return e.details() + "; " + next
	}
	return e.details()
}

// details returns the error text without the remedy.
func (e *Error) details() string {
	var b strings.Builder
	if e.Image != "" {
		b.WriteString(e.Image + ": ")
	}
	b.WriteString(e.Err.Error())
	if e.Op != "" {
		b.WriteString(": " + e.Op)
	}
	if e.Host != "" {
		b.WriteString(" from " + e.Host)
	}
	if e.Status != 0 {
		fmt.Fprintf(&b, ": HTTP %d %s", e.Status, http.StatusText(e.Status))
	}
	if e.Message != "" {
		b.WriteString(": " + e.Message)
	}
	if e.retries != "" {
		b.WriteString(" (" + e.retries + ")")
	}
	return b.String()
}

// defaultRemedy holds the remedies for errors whose Next is empty.
var defaultRemedy = map[error]string{
	ErrUnreachable: "try again later",
	ErrTooMany:     "try again later",
	ErrDigest:      "try again, and tell the registry's administrator if the data is still corrupt",
	ErrProtocol:    "check that this is a registry, and what proxies are in between",
}

// Unwrap gives the sentinel and the cause.
func (e *Error) Unwrap() []error {
	if e.Cause == nil {
		return []error{e.Err}
	}
	return []error{e.Err, e.Cause}
}

const (
	maxErrorBody = 64 << 10
	maxMessage   = 300
)

// A registryError is an item of OCI's error list.
type registryError struct {
	Code, Message string
	Detail        any
}

func (e registryError) String() string {
	parts := []string{e.Code, e.Message}
	if detail := e.detail(); !strings.Contains(e.Message, detail) {
		parts = append(parts, detail)
	}
	return strings.Join(slices.DeleteFunc(parts, func(s string) bool { return s == "" }), ": ")
}

// detail returns the error's detail field, which is often the only explanation of a refusal. A structured detail is
// omitted if it just repeats the request.
func (e registryError) detail() string {
	if text, ok := e.Detail.(string); ok || e.Detail == nil {
		return text
	}
	repeats := e.Code == "UNAUTHORIZED" || strings.HasSuffix(e.Code, "_UNKNOWN")
	text, _ := json.Marshal(e.Detail) // it was decoded from JSON
	if repeats || len(text) <= len("{}") {
		return ""
	}
	return string(text)
}

// registryMessage shortens the body of a refusal to what helps a reader: OCI's error list, S3's code and
// message, or the first words of plain text. S3's other fields quote the signature, so they are left out.
func registryMessage(contentType string, body []byte) string {
	var list struct {
		Errors []registryError `json:"errors"`
		Msg    string          `json:"message"`
		Detail string          `json:"details"` // docker's token server
	}
	if json.Unmarshal(body, &list) == nil {
		var parts []string
		for _, e := range list.Errors[:min(len(list.Errors), 3)] {
			parts = append(parts, e.String())
		}
		if len(parts) == 0 {
			parts = append(parts, list.Msg+list.Detail)
		}
		return clean(strings.Join(parts, ", "))
	}
	var s3 struct {
		XMLName xml.Name
		Code    string
		Message string
	}
	if xml.Unmarshal(body, &s3) == nil && s3.Code != "" {
		return clean(s3.Code + ": " + s3.Message)
	}
	if strings.Contains(contentType, "html") || strings.HasPrefix(strings.TrimSpace(string(body)), "<") {
		return "a web page, not a registry response"
	}
	return clean(string(body))
}

var reQuery = regexp.MustCompile(`\?[^\s"'<>]+`)

// clean sanitizes untrusted text for one line of a terminal or log, and removes URL queries.
func clean(s string) string {
	s = reQuery.ReplaceAllString(s, "?…")
	s = strings.Map(func(r rune) rune {
		if r == '\n' || r == '\t' {
			return ' '
		}
		if !unicode.IsPrint(r) {
			return -1
		}
		return r
	}, s)
	s = strings.Join(strings.Fields(s), " ")
	if len(s) > maxMessage {
		s = strings.ToValidUTF8(s[:maxMessage], "") + "…"
	}
	return s
}

// unwrapURLError strips the url.Error wrappers from err, because their text contains the whole URL with its signed query.
func unwrapURLError(err error) error {
	for {
		var u *url.Error
		if !errors.As(err, &u) {
			return err
		}
		err = u.Err
	}
}
