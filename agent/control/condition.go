package control

import (
	"errors"
	"strings"

	"github.com/muster-hpc/muster/ztoc"
)

// A LeaseCondition tells the agent when to decline a lease (a request to serve an image to the caller) in order to avoid a download.
// Only single-node leases may have a condition.
type LeaseCondition struct {
	// CachedOnly makes the agent decline the lease unless its own cache has all layers.
	CachedOnly bool `json:"cachedOnly,omitempty"`
}

// declinedText identifies the error of a declined lease. It is part of the protocol, because only an error's text and code are sent
// between processes.
const declinedText = "the lease was declined to avoid a download "

// Decline returns the error for a lease whose condition is not met. manifest is the image's manifest digest, and may be empty.
func Decline(manifest ztoc.Digest) error {
	return Errorf(CodeUnsupported, "%s%s", declinedText, manifest)
}

// Declined reports whether err was created by Decline. If so, it also returns the manifest digest that was passed to Decline.
func Declined(err error) (manifest ztoc.Digest, ok bool) {
	e, ok := errors.AsType[*Error](err)
	if !ok || e.Code != CodeUnsupported {
		return "", false
	}
	_, rest, ok := strings.Cut(e.Text, declinedText)
	return ztoc.Digest(rest), ok
}
