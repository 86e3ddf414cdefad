package authz

import (
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// provenance records where each blob's cached bytes came from, as a list of:
//
//   - "registry": it is known to have the whole blob, because the blob came from it or it passed a full challenge;
//   - "=registry": every byte cached so far came from it;
//   - "?": several registries wrote at once. Until the digest is verified no challenge counts, because a registry
//     could pass it with the bytes that it supplied itself.
type provenance struct {
	cache *blob.Cache

	mu      sync.Mutex
	saved   memo.Map[ztoc.BlobRef, []string]
	unsaved map[ztoc.BlobRef][]string
}

const (
	sole  = "="
	mixed = "?"
)

// rereadAfter keeps the record of a layer that is in use from looking old to eviction.
const rereadAfter = time.Hour

func newProvenance(c *blob.Cache) *provenance {
	return &provenance{cache: c, unsaved: map[ztoc.BlobRef][]string{}}
}

// update replaces a blob's list by what f makes of a copy, and returns the result.
func (p *provenance) update(b ztoc.BlobRef, f func([]string) []string) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	list, ok := p.unsaved[b]
	if !ok {
		list, ok = p.saved.Get(b)
	}
	if !ok {
		if text, err := p.cache.ReadFile(store.KindRef, provenanceKey(b), 64<<10); err == nil {
			list = strings.Fields(string(text))
		}
		p.saved.Put(b, list, rereadAfter)
	}
	next := f(slices.Clone(list))
	if !slices.Equal(next, list) {
		p.unsaved[b] = next
	}
	return next
}

func (p *provenance) of(b ztoc.BlobRef) []string {
	return p.update(b, func(l []string) []string { return l })
}

// restore has the next save write a record again that was removed with its image.
func (p *provenance) restore(b ztoc.BlobRef) {
	p.mu.Lock()
	defer p.mu.Unlock()
	list, _ := p.saved.Get(b)
	_, isPending := p.unsaved[b]
	if len(list) > 0 && !isPending && !p.cache.Store.Has(store.KindRef, provenanceKey(b)) {
		p.unsaved[b] = list
	}
}

func (p *provenance) save() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for b, list := range p.unsaved {
		if p.cache.Store.PutBytes(store.KindRef, provenanceKey(b), []byte(strings.Join(list, " "))) == nil {
			p.saved.Put(b, list, rereadAfter)
			delete(p.unsaved, b)
		}
	}
}

// has reports whether a registry supplied all cached bytes, or is known to have the whole blob.
func (p *provenance) has(b ztoc.BlobRef, registry string) bool {
	if b.Digest.IsIdentity() { // only the file itself, opened by its user, yields such a digest or its bytes
		return registry != mixed
	}
	list := p.of(b)
	return slices.Contains(list, registry) || slices.Contains(list, sole+registry)
}

// add records that a registry has the whole blob.
func (p *provenance) add(b ztoc.BlobRef, registry string) {
	p.update(b, func(list []string) []string { return with(list, registry) })
}

// write records that bytes from a registry are coming. alone says that the blob is empty and has no other writer.
func (p *provenance) write(b ztoc.BlobRef, registry string, alone bool) {
	p.update(b, func(list []string) []string {
		switch known, only := unmarked(list); {
		case only == registry, only == "" && slices.Contains(known, registry):
			return list
		case alone:
			return append(known, sole+registry)
		default:
			return append(known, mixed)
		}
	})
}

// verified records that the blob matched its digest, so its sole source has all of it.
func (p *provenance) verified(b ztoc.BlobRef) {
	p.update(b, func(list []string) []string { return with(unmarked(list)) })
}

// unmarked splits a list into the registries that have the whole blob and the sole source, if any.
func unmarked(list []string) (known []string, only string) {
	for _, entry := range list {
		if name, ok := strings.CutPrefix(entry, sole); ok {
			only = name
		} else if entry != mixed {
			known = append(known, entry)
		}
	}
	return known, only
}

func with(list []string, registry string) []string {
	if registry == "" || slices.Contains(list, registry) {
		return list
	}
	return append(list, registry)
}
