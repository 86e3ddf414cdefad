package control

import (
	"fmt"
	"strings"
)

// Pull says when the registry is asked what a tag means. The zero value is PullAlways.
type Pull string

// The pull policies.
const (
	PullAlways  Pull = "always"  // for every start
	PullMissing Pull = "missing" // only if the node knows no version of the tag
	PullNever   Pull = "never"   // a start fails if the node has cached no version of the tag
)

// ParsePull reads a pull policy, in any letter case. Empty is PullAlways.
func ParsePull(s string) (Pull, error) {
	switch p := Pull(strings.ToLower(s)); p {
	case "":
		return PullAlways, nil
	case PullAlways, PullMissing, PullNever:
		return p, nil
	}
	return "", fmt.Errorf("%.40q: the pull policy must be always, missing or never", s)
}

// PrefersCache reports whether a cached version starts without a request to the registry.
func (p Pull) PrefersCache() bool { return p == PullMissing || p == PullNever }

// NeverPulled returns the error of a start with PullNever whose image is not cached.
func NeverPulled(image string) error {
	return Errorf(CodeNotFound, "image %s: it is not cached, and the pull policy is never; fetch it first, or use the policy missing", image)
}
