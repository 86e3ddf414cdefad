package filecache

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/internal/userfile"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// compareTimeout bounds how long a start waits for comparisons. The remaining layers are cached anew.
	compareTimeout = 2 * time.Minute
	parallelLayers = 4
	maxRecord      = 1 << 20 // bytes
)

// A record has the layers of a path as they were last resolved, by userfile.Layer's Key. There is one for each user, and
// one for the layers that users share.
type record map[ztoc.Digest]naming

type naming struct {
	Identity ztoc.Digest `json:"identity"` // that the layer had
	Name     ztoc.Digest `json:"name"`     // under which it is cached
}

// Names implements userfile.History.
func (c Cache) Names(ctx context.Context, path string, uid int, layers []userfile.Layer) []ztoc.Digest {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	ownKey, sharedKey := store.Key(fmt.Sprintf("layers of %q uid %d", path, uid)), store.Key(fmt.Sprintf("layers of %q", path))
	defer c.Store.Lock(ctx, ownKey)() // tasks that start together compare once
	own, shared := c.load(ownKey), c.load(sharedKey)
	names := make([]ztoc.Digest, len(layers))
	var g errgroup.Group
	g.SetLimit(parallelLayers)
	for i, l := range layers {
		g.Go(func() error {
			names[i] = c.name(ctx, l, shared[l.Key], own[l.Key])
			return nil
		})
	}
	_ = g.Wait()
	if ctx.Err() == context.Canceled { // the next job can still compare
		return names
	}
	newOwn, newShared := record{}, record{}
	for i, l := range layers {
		newOwn[l.Key] = naming{l.Digest, names[i]}
		if l.Public {
			newShared[l.Key] = newOwn[l.Key]
		}
	}
	c.update(ownKey, own, newOwn)
	c.update(sharedKey, shared, newShared)
	return names
}

// name returns the name of a layer, given those that it had earlier.
func (c Cache) name(ctx context.Context, l userfile.Layer, earlier ...naming) ztoc.Digest {
	usable := func(n naming) bool { return n.Name.IsIdentity() && (c.Private || !c.unconfirmed(n.Name)) }
	for _, n := range earlier {
		if n.Identity == l.Digest && (n.Name == l.Digest || usable(n)) {
			return n.Name
		}
	}
	tried := map[ztoc.Digest]bool{}
	for _, n := range earlier {
		if !tried[n.Name] && usable(n) && c.stillHas(ctx, ztoc.BlobRef{Digest: n.Name, Size: l.Size}, l.Content) {
			return n.Name
		}
		tried[n.Name] = true
	}
	return l.Digest
}

// stillHas reports whether a cached layer can stand for content.
func (c Cache) stillHas(ctx context.Context, cached ztoc.BlobRef, content io.ReaderAt) bool {
	present := c.Store.Present(cached)
	if present == 0 || present < cached.Size && !c.Private {
		return false
	}
	equal, err := c.compare(ctx, cached, ztoc.Range{End: cached.Size}, content)
	if err != nil || equal < cached.Size && !c.Private {
		return false
	}
	if equal < cached.Size {
		c.markUnconfirmed(cached.Digest)
	}
	return true
}

// load returns nothing for a record that is missing or damaged.
func (c Cache) load(key string) (r record) {
	f, err := c.Store.Get(store.KindRef, key)
	if err != nil {
		return nil
	}
	defer f.Close()
	if json.NewDecoder(io.LimitReader(f, maxRecord)).Decode(&r) != nil {
		return nil
	}
	return r
}

func (c Cache) update(key string, was, is record) {
	if len(is) > 0 && !maps.Equal(was, is) {
		b, _ := json.Marshal(is)                    // strings only
		_ = c.Store.PutBytes(store.KindRef, key, b) // without it, a change of metadata costs a second copy
	}
}
