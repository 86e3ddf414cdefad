package origin

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

var revisionSuffix = regexp.MustCompile(`\.[0-9a-f]{12}\.[0-9]+$`)

// Prune deletes the manifests of old entries. The registry's garbage collection frees their blobs. If a registry rule forbids a
// deletion, Prune continues and reports the refusal at the end, because the rule may protect only some entries.
func (l registryLocation) Prune(ctx context.Context, before time.Time) (removed int, refusal error) {
	ctx = ForUpdate(ctx)
	tags, err := l.repo.Tags(ctx)
	// Treat a missing repository as empty, because a repository does not exist until the first push.
	if err != nil && !errors.Is(err, ErrNotFound) {
		return 0, l.explain(err)
	}
	entries := map[string][]string{}
	for _, tag := range tags {
		if first := revisionSuffix.ReplaceAllString(tag, ""); isEntry(first) {
			entries[first] = append(entries[first], tag)
		}
	}
	for _, first := range slices.Sorted(maps.Keys(entries)) {
		deleted, err := l.deleteIfOlder(ctx, entries[first], before)
		switch {
		case isRefusal(err) && errors.Is(err, ErrProtocol):
			refusal = cmp.Or(refusal, err)
		case err != nil:
			return removed, l.explain(err)
		case deleted:
			removed++
		}
	}
	return removed, l.withRemedy(refusal, "exempt the tags "+entryPrefix+"* from the registry's rules for immutable tags and scans, "+
		"or delete them with its own tools")
}

// deleteIfOlder deletes all tags of one entry, unless any of them is recent. The tags must be sorted. The entry's main tag is then
// deleted before its revisions, so that readers never fall back to an earlier revision.
func (l registryLocation) deleteIfOlder(ctx context.Context, tags []string, before time.Time) (bool, error) {
	var found []entryManifest
	for _, tag := range tags {
		m, err := l.manifest(ctx, tag)
		switch {
		case errors.Is(err, ErrNotFound):
			continue
		case isWithheld(err): // nobody can read this manifest, so treat it as old
			m.tag = tag
		case err != nil:
			return false, err
		}
		if !m.created().Before(before) {
			return false, nil
		}
		found = append(found, m)
	}
	for _, m := range found {
		if err := l.deleteTagged(ctx, m); err != nil {
			return false, err
		}
	}
	return len(found) > 0, nil
}

// deleteTagged deletes the manifest m, its tag, and the manifests that m has replaced. Most registries delete only by digest. Google's
// registries require the tag to be deleted first.
func (l registryLocation) deleteTagged(ctx context.Context, m entryManifest) error {
	if m.digest == "" {
		return l.delete(ctx, m.tag)
	}
	err := l.deleteReplaced(ctx, m.Annotations[annotationReplaces])
	if err == nil {
		err = l.delete(ctx, string(m.digest))
	}
	if statusOf(err) == http.StatusMethodNotAllowed {
		return &Error{Message: "the registry deletes no manifests", Next: "enable deletion there, or use its own tools or retention rules", Err: ErrUnsupported}
	}
	if isRefusal(err) && errors.Is(err, ErrProtocol) && l.delete(ctx, m.tag) == nil {
		return l.delete(ctx, string(m.digest))
	}
	return err
}

// deleteReplaced deletes the untagged manifest with the given digest, which may be empty, and the manifests that it has replaced. The
// oldest manifest is deleted first, so that a later call can find the rest after an interruption.
func (l registryLocation) deleteReplaced(ctx context.Context, digest string) error {
	var chain []string
	for len(chain) < maxRevisions {
		if _, err := ztoc.ParseDigest(digest); err != nil {
			break
		}
		m, err := l.manifest(ctx, digest)
		if errors.Is(err, ErrNotFound) || errors.Is(err, ErrUnsupported) || isWithheld(err) || err == nil && !m.isOwn() {
			break
		}
		if err != nil {
			return err
		}
		chain, digest = append(chain, digest), m.Annotations[annotationReplaces]
	}
	for _, digest := range slices.Backward(chain) {
		if err := l.delete(ctx, digest); err != nil {
			return err
		}
	}
	return nil
}

// delete removes a tag or manifest. It also succeeds if the tag or manifest is already gone.
func (l registryLocation) delete(ctx context.Context, tagOrDigest string) error {
	a, err := l.repo.do(ctx, &call{
		kind: KindManifest, op: "deletion of " + tagOrDigest, method: http.MethodDelete, path: "manifests/" + tagOrDigest, need: needPush,
		status: []int{http.StatusAccepted, http.StatusNoContent, http.StatusNotFound},
	}, newRetryBudget(l.repo.c.o.ResolveWait))
	if err == nil {
		a.drop(nil)
	}
	return err
}
