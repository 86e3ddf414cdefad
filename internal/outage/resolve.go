package outage

import (
	"context"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A Mode says what a caller does when the registry cannot confirm the cached version of an image.
type Mode int

const (
	// MayUseLast waits only briefly for the registry, and then uses the cached version without confirmation.
	MayUseLast Mode = iota
	// MustConfirm waits for the registry's full timeout, and then fails with ErrUnconfirmed.
	MustConfirm
	// PreferConfirm waits for the registry's full timeout, and then uses the cached version without confirmation.
	PreferConfirm
)

// ErrUnconfirmed says that an image is cached, but that the caller may not use it while the registry is unavailable.
var ErrUnconfirmed = fmt.Errorf("%w, and the cached image may be outdated", origin.ErrUnreachable)

// A Result is the version of an image that a caller should use.
type Result struct {
	origin.Image
	// Fetched is true if the cached version was outdated and the image was read from its source instead.
	Fetched bool
	// Outage is the registry's error if the image is the cached version and has not been confirmed. Otherwise it is nil.
	Outage error
}

// Resolve returns the current image for repo.Reference(). The parameter last is the cached result of the previous resolution. If the
// registry is unavailable, mode decides whether Resolve falls back on last. If the registry refuses the request, Resolve always returns an
// error.
func Resolve(ctx context.Context, repo origin.Repository, last origin.Image, platform string, mode Mode) (Result, error) {
	current, err := IsCurrent(ctx, repo, last, platform, mode)
	if current {
		return Result{Image: last}, nil
	}
	if !origin.Unavailable(err) {
		// The registry is available, so resolve the reference again. Either the tag has moved or the registry refuses HEAD requests.
		var img origin.Image
		img, err = repo.Resolve(ctx, platform)
		if err == nil {
			return Result{Image: img, Fetched: true}, nil
		}
	}
	switch {
	case !origin.Unavailable(err):
		return Result{}, err
	case mode == MustConfirm:
		return Result{}, ErrUnconfirmed
	}
	return Result{Image: last, Outage: err}, nil
}

// IsCurrent is the first step of Resolve: it asks the registry, with one HEAD request, whether the cached version is still
// the current one. It returns false for a local image, which has to be read again.
func IsCurrent(ctx context.Context, repo origin.Repository, last origin.Image, platform string, mode Mode) (bool, error) {
	if repo.Reference().IsLocal() {
		return false, nil
	}
	if mode == MayUseLast {
		var cancel context.CancelFunc
		ctx, cancel = origin.FailFast(ctx)
		defer cancel()
	}
	return origin.Revalidate(ctx, repo, last, platform)
}

// IsWanted reports whether an image is the one that a caller has already resolved its tag to. Without a digest, any is.
func IsWanted(img origin.Image, d ztoc.Digest) bool {
	return d == "" || d == img.Digest || d == img.IndexDigest || slices.ContainsFunc(img.Above, func(index []byte) bool { return d == ztoc.DigestOf(index) })
}
