package origin

import (
	"cmp"
	"fmt"
	"runtime"
	"slices"
	"strings"

	"github.com/containerd/platforms"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// DefaultPlatform returns this machine's platform, such as "linux/amd64".
func DefaultPlatform() string { return runtime.GOOS + "/" + runtime.GOARCH }

type platform struct{ platforms.Platform }

func parsePlatform(s string) (platform, error) {
	parts := strings.Split(cmp.Or(s, DefaultPlatform()), "/")
	if len(parts) == 1 {
		parts = append([]string{"linux"}, parts...) // accept an architecture alone, such as "arm64"
	}
	if len(parts) > 3 || slices.Contains(parts, "") {
		return platform{}, usage(s, "not a platform", "platforms look like linux/amd64 or linux/arm64/v8")
	}
	return newPlatform(parts[0], parts[1], append(parts, "")[2]), nil
}

// newPlatform normalizes spellings such as x86_64 and arm64/v8.
func newPlatform(os, arch, variant string) platform {
	return platform{platforms.Normalize(platforms.Platform{OS: os, Architecture: arch, Variant: variant})}
}

func (p platform) String() string { return platformName(p.OS, p.Architecture, p.Variant) }

func platformName(os, arch, variant string) string {
	s := os + "/" + arch
	if variant != "" {
		s += "/" + variant
	}
	if s == "/" {
		return ""
	}
	return s
}

func (p platform) sameArch(h platform) bool { return p.OS == h.OS && p.Architecture == h.Architecture }

// accepts reports whether an image whose config names platform h may be run. Configs often omit the variant.
func (p platform) accepts(h platform) bool {
	return p.sameArch(h) || platforms.Only(p.Platform).Match(h.Platform)
}

// choose picks the manifest of an index that containerd would: the best match, else the first without a platform.
// Failing both, it takes another variant of the architecture if either side names none, except on amd64, where a
// higher level may not run. The error lists the available platforms.
func (m manifest) choose(want platform) (Descriptor, error) {
	var (
		matcher                       = platforms.Only(want.Platform)
		best, unlabeled, otherVariant *Descriptor
		bestPlatform                  platform
		have                          []string
	)
	for _, d := range m.manifests {
		t := types.MediaType(d.MediaType)
		if !t.IsImage() && !t.IsIndex() || d.Annotations["vnd.docker.reference.type"] != "" || !imageConfig(d.ArtifactType) ||
			strings.HasPrefix(d.Platform, "unknown/") {
			continue // attestations and indexes of other tools
		}
		if d.Platform == "" {
			if m.index || len(m.manifests) == 1 { // the images of a layout may be unrelated
				unlabeled = cmp.Or(unlabeled, &d)
			}
			continue
		}
		have = append(have, d.Platform)
		parts := append(strings.Split(d.Platform, "/"), "", "")
		switch p := newPlatform(parts[0], parts[1], parts[2]); {
		case matcher.Match(p.Platform):
			if best == nil || matcher.Less(p.Platform, bestPlatform.Platform) {
				best, bestPlatform = &d, p
			}
		case want.sameArch(p) && (p.Variant == "" || want.Variant == "" && p.Architecture != "amd64"):
			otherVariant = cmp.Or(otherVariant, &d)
		}
	}
	if d := cmp.Or(best, unlabeled, otherVariant); d != nil {
		return *d, nil
	}
	return Descriptor{}, platformError(want, have)
}

func platformError(want platform, have []string) error {
	slices.Sort(have)
	have = slices.Compact(have)
	message := fmt.Sprintf("it does not exist for %s, only for %s", want, clean(strings.Join(have, ", ")))
	if len(have) == 0 {
		message = fmt.Sprintf("it does not exist for %s, and lists no platforms", want)
	}
	return &Error{
		Message: message,
		Next:    "choose one with --platform", Err: ErrPlatform,
		jobRemedy: "use an image that is built for " + want.String(),
	}
}
