package origin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	annotationCreated = "org.opencontainers.image.created"
	// annotationReplaces records the digest of the manifest that had the tag before. That manifest could not be found otherwise,
	// because no registry API lists untagged manifests.
	annotationReplaces = "hpc.muster.replaces"
	// maxRevisions limits the number of revisions of an entry, and the number of replaced manifests that deleteReplaced looks up.
	maxRevisions = 1 << 10
)

// entryTypes lists the media types to try for an entry, in order of preference. The first pair does not look like an image, because
// Harbor can withhold images that it has failed to scan. A fallback is needed because GitLab and some releases of Quay accept only the
// types that they know.
var entryTypes = []struct{ config, layer string }{
	{"application/vnd.muster.entry.config.v1+json", "application/octet-stream"},
	{MediaTypeConfig, "application/vnd.oci.image.layer.v1.tar"},
}

// A registryLocation stores each entry as a tagged manifest whose only layer is the entry's content. If the registry refuses to move
// the tag, updates are stored as numbered revisions with their own tags, and readers use the last revision.
type registryLocation struct{ repo *remote }

// An entryManifest is what muster reads of such a manifest.
type entryManifest struct {
	Config      jsonDescriptor    `json:"config"`
	Layers      []jsonDescriptor  `json:"layers"`
	Annotations map[string]string `json:"annotations"`

	tag    string
	digest ztoc.Digest
}

// entryConfig returns the configuration blob of an entry, given the digest of the entry's content.
func entryConfig(content ztoc.Digest) []byte {
	return fmt.Appendf(nil, `{"architecture":"unknown","os":"unknown","rootfs":{"type":"layers","diff_ids":[%q]}}`, content)
}

// isOwn reports whether muster has written m. The repository may also have images, which must never be deleted.
func (m entryManifest) isOwn() bool {
	return m.Config.Digest == ztoc.DigestOf(entryConfig(m.Layers[0].Digest))
}

// created returns the time at which m was written, or the zero time if m does not record it.
func (m entryManifest) created() time.Time {
	created, _ := time.Parse(time.RFC3339Nano, m.Annotations[annotationCreated])
	return created
}

// revisionTag returns the tag for revision n of the entry whose first manifest is m. The tag includes m's digest, so that the
// revisions are ignored once m is replaced, or removed by a retention rule.
func (m entryManifest) revisionTag(n int) string {
	return fmt.Sprintf("%s.%.12s.%d", m.tag, m.digest.Hex(), n)
}

func (l registryLocation) manifest(ctx context.Context, tag string) (entryManifest, error) {
	doc, err := l.repo.manifest(ctx, tag, readCapability(ctx))
	if err != nil {
		return entryManifest{}, err
	}
	m := entryManifest{tag: tag, digest: doc.Digest}
	if json.Unmarshal(doc.Body, &m) != nil || len(m.Layers) != 1 || m.Layers[0].Size < 0 {
		return entryManifest{}, fmt.Errorf("%s:%s: %w: not an entry of muster's", l.repo.ref.Name(), tag, ErrUnsupported)
	}
	return m, nil
}

// lastRevision returns an entry's current manifest and its revision number. The entry's first manifest has number 0. The search
// doubles the number until a revision is missing, and then bisects.
func (l registryLocation) lastRevision(ctx context.Context, first entryManifest) (last entryManifest, n int, _ error) {
	last = first
	for missing := maxRevisions + 1; n+1 < missing; {
		next := min(max(1, 2*n), (n+missing)/2)
		m, err := l.manifest(ctx, first.revisionTag(next))
		switch {
		case err == nil:
			last, n = m, next
		case errors.Is(err, ErrNotFound):
			missing = next
		default:
			return last, n, err
		}
	}
	return last, n, nil
}

func (l registryLocation) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	content, err := l.get(ctx, entryPrefix+name, limit)
	return content, l.explain(err)
}

func (l registryLocation) get(ctx context.Context, tag string, limit int64) (content []byte, _ error) {
	first, err := l.manifest(ctx, tag)
	if err != nil {
		return nil, err
	}
	// Most entries have no revisions, so download the first manifest's content while searching for revisions.
	early, cancel := context.WithCancel(ctx)
	defer cancel()
	download, early := panics.WithContext(early)
	download.Go(func() (err error) {
		content, err = l.content(early, first, limit)
		return err
	})
	last, n, err := l.lastRevision(ctx, first)
	// Unless this read precedes an update, ignore a failed search (for example, when only a mirror answers). Starting with an older
	// revision is better than starting with none.
	if readCapability(ctx) != needPush {
		err = nil
	}
	if err == nil && n == 0 {
		err = download.Wait()
		return content, err
	}
	cancel()
	_ = download.Wait()
	if err != nil {
		return nil, err
	}
	return l.content(ctx, last, limit)
}

func (l registryLocation) content(ctx context.Context, m entryManifest, limit int64) ([]byte, error) {
	return ReadBlob(ctx, l.repo, Descriptor{Digest: m.Layers[0].Digest, Size: m.Layers[0].Size}, limit)
}

// entryBlobs are the uploaded blobs of an entry, without media types.
type entryBlobs struct{ config, layer jsonDescriptor }

func (l registryLocation) Put(ctx context.Context, name string, content []byte) error {
	blobs, err := l.upload(ctx, content)
	if errors.Is(err, ErrNotFound) {
		return l.withRemedy(err, "create the repository, because this registry does not do that at the first push")
	}
	if err == nil {
		err = l.replace(ForUpdate(ctx), entryPrefix+name, blobs)
	}
	return l.explain(err)
}

func (l registryLocation) upload(ctx context.Context, content []byte) (entryBlobs, error) {
	push := func(content []byte) (jsonDescriptor, error) {
		d := Descriptor{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
		return d.json(), l.repo.PushBlob(ctx, d.Ref(), func() (io.ReadCloser, error) { return bytesBody(content), nil })
	}
	layer, err := push(content)
	if err != nil {
		return entryBlobs{}, err
	}
	config, err := push(entryConfig(layer.Digest))
	return entryBlobs{config, layer}, err
}

// replace stores the given blobs as the new content of the entry with the given tag.
func (l registryLocation) replace(ctx context.Context, tag string, blobs entryBlobs) error {
	old, err := l.manifest(ctx, tag)
	if Unavailable(err) {
		return err
	}
	if errors.Is(err, ErrNotFound) {
		return l.create(ctx, tag, blobs)
	}
	if err != nil {
		return l.overwrite(ctx, tag, blobs)
	}
	err = l.pushManifest(ctx, tag, blobs, old.digest)
	if isRefusal(err) {
		return l.addRevision(ctx, old, blobs, err)
	}
	if err == nil {
		brief, cancel := Optional(ctx)
		defer cancel()
		// Ignore the error, because many writers lack permission to delete. Prune removes the replaced manifests later.
		_ = l.deleteReplaced(brief, string(old.digest))
	}
	return err
}

// overwrite replaces a manifest that cannot be read. It fails if the new one cannot be read either.
func (l registryLocation) overwrite(ctx context.Context, tag string, blobs entryBlobs) error {
	if err := l.pushManifest(ctx, tag, blobs, ""); err != nil {
		return err
	}
	_, err := l.manifest(ctx, tag)
	return err
}

// addRevision stores the blobs as a new revision after the registry has refused to move the entry's tag. If the entry already has
// maxRevisions revisions, it returns the registry's refusal.
func (l registryLocation) addRevision(ctx context.Context, first entryManifest, blobs entryBlobs, refusal error) error {
	last, n, err := l.lastRevision(ctx, first)
	// If the content is unchanged, add a revision at most once a day, to renew the timestamp that Prune checks.
	if err != nil || last.Layers[0].Digest == blobs.layer.Digest && time.Since(last.created()) < 24*time.Hour {
		return err
	}
	if n == maxRevisions {
		return refusal
	}
	return l.create(ctx, first.revisionTag(n+1), blobs)
}

// create writes a tag that did not exist. It also succeeds if another writer has just created the same immutable tag, because the
// outcome is the same as if that writer had replaced this content afterwards.
func (l registryLocation) create(ctx context.Context, tag string, blobs entryBlobs) error {
	err := l.pushManifest(ctx, tag, blobs, "")
	if !isRefusal(err) {
		return err
	}
	_, readErr := l.manifest(ctx, tag)
	if readErr == nil || isWithheld(readErr) {
		return readErr
	}
	return err
}

func (l registryLocation) pushManifest(ctx context.Context, tag string, blobs entryBlobs, replaces ztoc.Digest) (err error) {
	annotations := map[string]string{annotationCreated: time.Now().UTC().Format(time.RFC3339Nano)}
	if replaces != "" {
		annotations[annotationReplaces] = string(replaces)
	}
	for _, types := range entryTypes {
		blobs.config.MediaType, blobs.layer.MediaType = types.config, types.layer
		manifest, _ := json.Marshal(map[string]any{ // cannot fail: the values contain only strings and numbers
			"schemaVersion": 2, "mediaType": MediaTypeManifest, "config": blobs.config, "layers": []jsonDescriptor{blobs.layer},
			"annotations": annotations,
		})
		_, err = l.repo.PushManifest(ctx, MediaTypeManifest, manifest, tag)
		if !isRefusal(err) {
			break
		}
	}
	return err
}

func statusOf(err error) int {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Status
	}
	return 0
}

// isRefusal reports whether a rule of the registry forbids a request. Registries use different statuses and error codes for this, so
// most 4xx statuses count.
func isRefusal(err error) bool {
	status := statusOf(err)
	return status/100 == 4 && status != http.StatusUnauthorized && status != http.StatusNotFound && !retryableStatus(status)
}

// isWithheld reports whether reading a manifest has failed because Harbor requires a scan or a signature.
func isWithheld(err error) bool { return statusOf(err) == http.StatusPreconditionFailed }

// explain replaces the advice in a registry error, which is meant for images, with advice for an index location.
func (l registryLocation) explain(err error) error {
	switch status := statusOf(err); {
	case isWithheld(err):
		return l.withRemedy(err, "delete the tag in the registry, or move index.location to a project that requires no scans or signatures")
	case errors.Is(err, ErrUnauthorized) && status != http.StatusProxyAuthRequired:
		return l.withRemedy(err, "check that the repository exists and that the credentials allow this: commands use those of docker login, "+
			"and agents use agent.auth-file or kubelet's credential providers")
	}
	return l.withRemedy(err, "")
}

// withRemedy returns a copy of a registry error that suggests the given remedy, and names the repository without the default tag. If
// remedy is empty, the error keeps its own advice.
func (l registryLocation) withRemedy(err error, remedy string) error {
	e, ok := errors.AsType[*Error](err)
	if !ok {
		return err
	}
	explained := *e
	explained.Image = l.repo.ref.Name()
	if remedy != "" {
		explained.Next = remedy
	}
	return &explained
}
