package filecache

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/panics"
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
	Inodes   ztoc.Digest `json:"inodes,omitempty"`
	Name     ztoc.Digest `json:"name"` // under which it is cached
}

func recordKeys(path string, uid int) (own, shared string) {
	return store.Key(fmt.Sprintf("layers of %q uid %d", path, uid)), store.Key(fmt.Sprintf("layers of %q", path))
}

// Names implements userfile.History.
func (c Cache) Names(ctx context.Context, path string, uid int, layers []userfile.Layer) []ztoc.Digest {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	ownKey, sharedKey := recordKeys(path, uid)
	defer c.Store.Lock(ctx, ownKey)() // tasks that start together compare once
	own, shared := c.load(ownKey), c.load(sharedKey)
	if c.OnReread != nil && len(layers) == 1 && c.wasRestamped(layers[0], own[layers[0].Key]) {
		c.OnReread()
	}
	names := make([]ztoc.Digest, len(layers))
	g := panics.NewGroup()
	g.SetLimit(parallelLayers)
	for i, l := range layers {
		names[i] = c.newName(l)
		g.Go(func() error {
			names[i] = cmp.Or(c.earlierName(ctx, l, shared[l.Key], own[l.Key]), names[i])
			return nil
		})
	}
	_ = g.Wait()
	if ctx.Err() != context.Canceled { // otherwise the next job can still compare
		c.save(path, uid, layers, func(i int) naming { return naming{layers[i].Digest, layers[i].Inodes, names[i]} })
	}
	return names
}

// wasRestamped reports whether a layer has another identity than when this node last resolved it, and a tenth of it is cached.
func (c Cache) wasRestamped(l userfile.Layer, earlier naming) bool {
	isOwnIdentity := earlier.Inodes != "" && earlier.Name.IsIdentity() // Remember has only the name
	cached := ztoc.BlobRef{Digest: earlier.Name, Size: l.Size}
	return isOwnIdentity && earlier.Identity != l.Digest && c.Store.Present(cached) > max(l.Size/10, chunkSize)
}

// Remember records the names that another node has given to the layers of a path, in case this one resolves it next.
func (c Cache) Remember(path string, uid int, layers []userfile.Layer) {
	ownKey, _ := recordKeys(path, uid)
	own := c.load(ownKey)
	c.save(path, uid, layers, func(i int) naming {
		if known := own[layers[i].Key]; known.Name == layers[i].Digest {
			return known
		}
		return naming{Identity: layers[i].Digest, Name: layers[i].Digest}
	})
}

func (c Cache) save(path string, uid int, layers []userfile.Layer, namingOf func(layer int) naming) {
	own, shared := record{}, record{}
	for i, l := range layers {
		own[l.Key] = namingOf(i)
		if l.Public {
			shared[l.Key] = own[l.Key]
		}
	}
	ownKey, sharedKey := recordKeys(path, uid)
	c.update(ownKey, own)
	c.update(sharedKey, shared)
}

// newName returns the layer's identity digest, unless bytes of another version may be cached under that.
func (c Cache) newName(l userfile.Layer) ztoc.Digest {
	name := l.Digest
	for c.unconfirmed(name) || c.foreign(name) {
		name = ztoc.IdentityOf(string(name))
	}
	return name
}

// earlierName returns one of a layer's earlier names that can stand for its current content, or "".
func (c Cache) earlierName(ctx context.Context, l userfile.Layer, earlier ...naming) ztoc.Digest {
	earlier = slices.DeleteFunc(earlier, func(n naming) bool {
		return !n.Name.IsIdentity() || c.foreign(n.Name) || c.Shared() && c.unconfirmed(n.Name)
	})
	for _, n := range earlier {
		if n.Identity == l.Digest {
			return n.Name
		}
	}
	for _, n := range slices.Compact(earlier) {
		if c.stillHas(ctx, n, l) {
			return n.Name
		}
	}
	return ""
}

// stillHas reports whether what is cached under an earlier name equals the layer. A part is enough only if nothing but
// the same files can fill the rest: a mount of others, which have been moved away or written to, may still be running.
func (c Cache) stillHas(ctx context.Context, earlier naming, l userfile.Layer) bool {
	cached, enough := ztoc.BlobRef{Digest: earlier.Name, Size: l.Size}, l.Size
	if c.Private && earlier.Inodes == l.Inodes {
		enough = 1
	}
	if c.Store.Present(cached) < enough {
		return false
	}
	equal, err := c.compare(ctx, cached, ztoc.Range{End: cached.Size}, l.Content)
	if err != nil || equal < enough {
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

func (c Cache) update(key string, is record) {
	if len(is) > 0 && !maps.Equal(c.load(key), is) {
		b, _ := json.Marshal(is)                    // strings only
		_ = c.Store.PutBytes(store.KindRef, key, b) // without it, a change of metadata costs a second copy
	}
}
