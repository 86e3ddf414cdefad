package catalog

import (
	"bytes"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Registries count each download of a manifest against their pull limit. containerd asks the mirror for a manifest by tag and by digest,
// and then has the snapshotter resolve it, so all three use the copy that is kept here.

// servedTTL covers the time from containerd's manifest request to its call of the snapshotter, even behind other pulls.
const servedTTL = time.Hour

// SaveManifest stores a manifest after a line with its media type.
func (c *Catalog) SaveManifest(doc origin.Manifest) {
	if strings.ContainsRune(doc.MediaType, '\n') {
		return
	}
	content := append([]byte(doc.MediaType+"\n"), doc.Body...)
	if err := c.Cache.Store.PutBytes(store.KindManifest, doc.Digest.Hex(), content); err != nil {
		c.Node.Log.Debug("cannot cache a manifest", "cause", err)
	}
}

// PublicManifest never returns a private manifest: the registry that named its digest may be the client's own.
func (c *Catalog) PublicManifest(d ztoc.Digest) (origin.Manifest, bool) {
	if d == "" || !c.Authz.IsPublic(d) {
		return origin.Manifest{}, false
	}
	return c.readManifest(d)
}

// NoteServed records that the repository of ref has a manifest.
func (c *Catalog) NoteServed(ref origin.Reference, d ztoc.Digest) {
	c.served.Put(ref.Name()+"@"+string(d), true, servedTTL)
}

// ServedManifest returns a manifest that recently came from the repository of ref. The caller must have the registry confirm the
// user's access to it.
func (c *Catalog) ServedManifest(ref origin.Reference, d ztoc.Digest) (origin.Manifest, bool) {
	if !c.served.Has(ref.Name() + "@" + string(d)) {
		return origin.Manifest{}, false
	}
	return c.readManifest(d)
}

func (c *Catalog) readManifest(d ztoc.Digest) (origin.Manifest, bool) {
	b, _ := c.Cache.ReadFile(store.KindManifest, d.Hex(), origin.MaxDocument+256)
	mediaType, body, ok := bytes.Cut(b, []byte("\n"))
	return origin.Manifest{MediaType: string(mediaType), Digest: d, Body: body}, ok && ztoc.DigestOf(body) == d
}
