package origin

import (
	"context"
	"path/filepath"
	"regexp"
	"time"
)

// An IndexLocation is a site's or a user's own place for the indexes and startup profiles of anybody's images: a
// directory, or a repository in a registry. It stores opaque entries, each named by 64 hexadecimal digits.
type IndexLocation interface {
	// Get returns an entry of at most limit bytes, or ErrNotFound. It observes Optional.
	Get(ctx context.Context, name string, limit int64) ([]byte, error)
	// Put adds or replaces an entry atomically.
	Put(ctx context.Context, name string, content []byte) error
	// Prune removes the entries that were written before a time, and returns their number. It touches nothing else.
	Prune(ctx context.Context, before time.Time) (int, error)
}

type updateKey struct{}

// ForUpdate returns a context for reading an entry of an IndexLocation that the caller may then write. Such a read bypasses
// mirrors, and asks for the right to push: Quay creates a repository at that moment, and denies reads until then.
func ForUpdate(ctx context.Context) context.Context { return context.WithValue(ctx, updateKey{}, true) }

func readCapability(ctx context.Context) capability {
	if ctx.Value(updateKey{}) != nil {
		return needPush
	}
	return needResolve
}

// entryPrefix begins the file name or tag of an entry.
const entryPrefix = "muster-1-"

var isEntry = regexp.MustCompile(`^` + entryPrefix + `[0-9a-f]{64}$`).MatchString

// IndexLocation opens an absolute path, or the name of a repository with its registry. It sends no request.
func (c *Client) IndexLocation(name string) (IndexLocation, error) {
	if filepath.IsAbs(name) {
		return newDirectoryLocation(name, c.o.MaxWait), nil
	}
	ref, err := ParseReference(name)
	if err == nil && ref.Name() == name && !ref.IsLocal() {
		repo, err := c.Repository(ref)
		if r, ok := repo.(*remote); ok || err != nil {
			return registryLocation{r}, err
		}
	}
	return nil, usage(name, "not a location for indexes", "give an absolute path, or REGISTRY/REPOSITORY without a tag")
}
