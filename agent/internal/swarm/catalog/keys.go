package catalog

import (
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// rescanAfter is a little less than the interval of the periodic announcement, which therefore is the one that reads the whole cache.
const rescanAfter = policy.HolderTTL/3 - time.Second

// idleRescanAfter replaces rescanAfter while the cache's size stays the same.
const idleRescanAfter = time.Hour

// announced is what Keys has found in the cache. Between two scans, only the blobs that the agent has had open are examined again.
type announced struct {
	mu      sync.Mutex
	scanned time.Time
	size    int64                         // of the cache, at that time
	checked time.Time                     // when a scan was last considered
	images  map[string][]ztoc.Digest      // directory keys by image record
	layers  map[ztoc.BlobRef]*cachedLayer // nil for a layer that is to be examined
	public  map[ztoc.BlobRef]bool         // by the blob of a resolved image
}

type cachedLayer struct {
	present              int64
	hasIndex, hasDigests bool
}

// Keys returns the keys under which peers can find this node's cached data in peer.Directory. The running parameter lists the layers of
// this node's running jobs.
func (c *Catalog) Keys(running []ztoc.BlobRef) (keys []ztoc.Digest) {
	a := &c.announced
	a.mu.Lock()
	defer a.mu.Unlock()
	a.update(c.Cache.Store, append(c.Cache.TakeUsed(), running...))
	for _, l := range running {
		a.addLayer(l)
	}
	resolved := c.images.Keys()
	for i, key := range resolved {
		img, ok := c.images.Peek(key)
		_, known := a.public[img.blob]
		if isLatest := i >= len(resolved)-2; isLatest || !known { // the latest job may still be checking
			a.public[img.blob] = ok && c.Authz.IsPublic(img.blob.Digest)
		}
		if a.public[img.blob] {
			keys = append(keys, key)
		}
		for _, l := range img.Layers {
			a.addLayer(l.Ref())
		}
	}
	for _, ofImage := range a.images {
		keys = append(keys, ofImage...)
	}
	indexes := layerindex.In(c.Cache.Store)
	for l, cached := range a.layers {
		if cached == nil {
			cached = &cachedLayer{c.Cache.Present(l), indexes.Has(l.Digest, layerindex.Trusted), indexes.HasDigests(l.Digest, layerindex.Trusted)}
			a.layers[l] = cached
		}
		keys = append(keys, cached.keys(l, slices.Contains(running, l))...)
	}
	return keys
}

// update forgets what may have changed, and reads the records that may be new.
func (a *announced) update(st *store.Store, used []ztoc.BlobRef) {
	if time.Since(a.checked) >= rescanAfter {
		a.checked, a.public = time.Now(), map[ztoc.BlobRef]bool{}
		if size := st.Used(); size != a.size || time.Since(a.scanned) >= idleRescanAfter {
			a.rescan(st, size)
			return
		}
	}
	seen := map[ztoc.BlobRef]bool{}
	for _, ref := range used {
		delete(a.public, ref)
		if _, isLayer := a.layers[ref]; isLayer {
			a.layers[ref] = nil
		}
		if seen[ref] {
			continue
		}
		for newest := range st.ImagesWithLayer(ref.Digest) {
			a.addImage(newest)
			for _, l := range newest.Blobs {
				seen[l] = true
			}
			break
		}
	}
}

func (a *announced) rescan(st *store.Store, size int64) {
	a.scanned, a.size = time.Now(), size
	a.images, a.layers = map[string][]ztoc.Digest{}, map[ztoc.BlobRef]*cachedLayer{}
	records, _ := st.Images()
	for _, img := range records {
		a.addImage(img)
	}
}

func (a *announced) addImage(img store.Image) {
	keys := repositoryKeys(append(img.Aliases, img.Reference)...)
	for _, f := range img.Files {
		if f.Kind == store.KindProfile { // even if it is missing: a running mount may record it at any moment
			keys = append(keys, profileKey(f.Key))
		}
	}
	a.images[img.Key] = keys
	for _, l := range img.Blobs {
		a.addLayer(l)
	}
}

func (a *announced) addLayer(l ztoc.BlobRef) {
	if _, known := a.layers[l]; !known {
		a.layers[l] = nil
	}
}

// keys omits a partly cached layer if a running job uses it, because the job's download is announced separately (cluster.Pull). It also
// omits one from a user's file, because peers would have no content digest to verify the data against.
func (c cachedLayer) keys(l ztoc.BlobRef, isRunning bool) (keys []ztoc.Digest) {
	switch {
	case l.Size == 0:
	case c.present == l.Size:
		keys = append(keys, l.Digest)
	case policy.IsWorthOffering(c.present, l.Size) && !l.Digest.IsIdentity() && !isRunning:
		keys = append(keys, cluster.PartialKey(l.Digest))
	}
	if c.hasIndex {
		keys = append(keys, indexKey(l.Digest))
	}
	if c.hasDigests {
		keys = append(keys, digestsKey(l.Digest))
	}
	return keys
}
