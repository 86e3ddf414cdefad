package control

import (
	"errors"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/ztoc"
)

// A LeaseCondition tells the agent when to decline a lease (a request to serve an image to the caller) in order to avoid a download.
//
// Only single-node leases may have a condition. Agents up to release 0.2.0 ignore the condition.
type LeaseCondition struct {
	// CallerHas lists the blobs in the caller's own caches; see AddBlob. Only agents of release 0.3.0 decline a lease because of it.
	CallerHas []string `json:"callerHas,omitempty"`
	// CachedOnly makes the agent decline the lease unless its own cache has all layers.
	CachedOnly bool `json:"cachedOnly,omitempty"`
}

// The agent keeps each condition in memory, so CallerHas has a limited length and holds abbreviated digests.
const (
	maxCallerBlobs = 4096
	abbreviation   = 8 // hexadecimal digits
)

func abbreviate(d ztoc.Digest) string { return d.Hex()[:min(abbreviation, len(d.Hex()))] }

// AddBlob adds a blob to CallerHas, unless the list is full.
func (c *LeaseCondition) AddBlob(d ztoc.Digest) {
	if len(c.CallerHas) < maxCallerBlobs {
		c.CallerHas = append(c.CallerHas, abbreviate(d))
	}
}

// HasBlob reports whether CallerHas lists a blob.
func (c LeaseCondition) HasBlob(d ztoc.Digest) bool {
	return slices.Contains(c.CallerHas, abbreviate(d))
}

func (c LeaseCondition) isTooLarge() bool {
	return len(c.CallerHas) > maxCallerBlobs || slices.ContainsFunc(c.CallerHas, func(s string) bool { return len(s) > abbreviation })
}

func (c LeaseCondition) isSet() bool { return c.CachedOnly || len(c.CallerHas) > 0 }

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
