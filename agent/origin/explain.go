package origin

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/internal/errtext"
)

// Summary describes the error for a user: a cause without the image's name, and a remedy, which may be empty. The Error
// method returns the details for a log.
func (e *Error) Summary() (cause, remedy string) {
	cause = e.Err.Error()
	if e.Op != "" && (e.Host == "" || !strings.HasPrefix(e.Op, "manifest ")) { // the image says which manifest
		cause += ": " + e.Op
	}
	if e.Host != "" && e.Host != dockerHubAPI && !strings.HasPrefix(e.Image, e.Host+"/") {
		cause += " (" + e.Host + ")"
	}
	if e.Status != 0 {
		cause += fmt.Sprint(": HTTP ", e.Status)
	}
	if message := e.informativeMessage(); message != "" {
		cause += ": " + message
	}
	return errtext.Cause(cause), cmp.Or(e.Next, defaultRemedy[e.Err])
}

var errorCode = regexp.MustCompile(`^([A-Z][A-Z_]{3,})(?:: |$)`)

// informativeMessage returns the message without its OCI error code, or "" if it only repeats that code or the status.
func (e *Error) informativeMessage() string {
	message, code := e.Message, ""
	if m := errorCode.FindStringSubmatch(message); m != nil && e.Status != 0 {
		message, code = message[len(m[0]):], strings.ReplaceAll(m[1], "_", " ")
	}
	for _, known := range []string{code, http.StatusText(e.Status), e.Err.Error()} {
		if strings.EqualFold(message, known) {
			return ""
		}
	}
	return message
}

// Explain rewrites an error that holds an *Error for the user of a job, who has neither the flags nor the files of the
// agent: "image IMAGE: cause; remedy". It returns other errors as they are. The result wraps err.
func Explain(image string, err error) error {
	e, ok := errors.AsType[*Error](err)
	if !ok {
		return err
	}
	cause, remedy := e.Summary()
	text := "image " + image + ": " + cause
	remedy = cmp.Or(e.jobRemedy, remedy)
	if remedy != "" {
		text += "; " + remedy
	}
	return &explained{text, err}
}

type explained struct {
	text string
	err  error
}

func (e *explained) Error() string { return e.text }
func (e *explained) Unwrap() error { return e.err }

// transportError describes a failure below HTTP, and reports whether a retry cannot help. registry names the directory
// that holds the host's certificates.
func (c *Client) transportError(registry, host string, cause error) (_ *Error, permanent bool) {
	e := &Error{
		Host: host, Message: clean(cause.Error()), Err: ErrUnreachable, Cause: cause,
		Next:      "check the network, the proxy settings and that the registry is running",
		jobRemedy: "try again later, or ask an administrator whether the nodes can reach the registry",
	}
	var dns *net.DNSError
	var op *net.OpError
	var errno syscall.Errno
	var certificate *tls.CertificateVerificationError
	switch {
	case errors.Is(cause, errAddressDenied):
		e.Err, e.Next, e.jobRemedy = ErrUnauthorized, addressDeniedRemedy, ""
		return e, true
	case errors.As(cause, new(x509.UnknownAuthorityError)):
		e.Message = "its TLS certificate is from an unknown authority"
		e.Next = "copy the authority's certificate to ~/.config/containers/certs.d/" + registry + "/ca.crt, or name it in that registry's hosts.toml"
		certs, _, _ := strings.Cut(c.o.CertsDir, ":")
		e.jobRemedy = "ask an administrator to add the authority's certificate to " + certs + "/" + registry + " on the nodes"
		return e, true
	case errors.As(cause, &certificate):
		e.Message = "its TLS certificate is not valid (" + clean(strings.TrimPrefix(certificate.Err.Error(), "x509: ")) + ")"
		e.Next, e.jobRemedy = "check the registry's name, or tell its administrator", ""
		return e, true
	case errors.As(cause, new(tls.RecordHeaderError)), strings.Contains(cause.Error(), "server gave HTTP response to HTTPS client"):
		e.Message = "it does not use TLS"
		e.Next = "if that is intended, add --origin-plain-http " + host
		e.jobRemedy = "if that is intended, ask an administrator to add " + host + " to origin.plain-http"
		return e, true
	case errors.As(cause, &op) && op.Op == "proxyconnect":
		e.Message = "cannot connect to the proxy: " + clean(op.Err.Error())
	case errors.As(cause, &dns) && dns.IsNotFound:
		e.Message = "DNS does not know " + clean(dns.Name)
		e.Next, e.jobRemedy = "check the spelling of the registry's name", ""
	case errors.As(cause, &dns):
		e.Message = "the DNS lookup of " + clean(dns.Name) + " failed"
	case errors.As(cause, &errno):
		e.Message = errno.Error()
	}
	return e, false
}
