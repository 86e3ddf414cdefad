// Package filecache compares users' files with what the local cache has of them.
//
// The layers of an image file or a directory are named by identity digests, which cover change times. After chmod, those
// no longer tell whether the cached bytes are current, so the bytes decide:
//
//   - A running job goes on reading a file if that equals what is cached of it (CompareLocal).
//   - A new job keeps a layer's earlier name if the layer equals what is cached under it (names.go).
//
// If only part of a layer could be compared, its digest is marked as unconfirmed, because other nodes may have cached
// another version under it. Later jobs that exchange data with other nodes use a new digest.
package filecache

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// chunkSize is how much is compared at once.
const chunkSize = 1 << 20

// A Cache is the userfile.History of one node.
type Cache struct {
	Store *store.Store
	// Private says that layers come from their files alone, and never from other nodes.
	Private bool
	// OnReread, if not nil, is called by Names if an image of one layer is cached, but must be read again because its attributes differ.
	OnReread func()
}

var _ userfile.History = Cache{}

// CompareLocal implements userfile.History.
func (c Cache) CompareLocal(ctx context.Context, layer ztoc.BlobRef, r ztoc.Range, current io.ReaderAt) error {
	equal, err := c.compare(ctx, layer, r, current)
	if err == nil && equal < r.Len() {
		c.markUnconfirmed(layer.Digest)
	}
	return err
}

// CompareRemote implements userfile.History. It knows no other nodes.
func (Cache) CompareRemote(context.Context, ztoc.Digest, int64) error { return nil }

// Shared implements userfile.History.
func (c Cache) Shared() bool { return !c.Private }

// compare returns how many bytes of r are cached, or userfile.ErrChanged if they differ from current, which begins at r.
func (c Cache) compare(ctx context.Context, layer ztoc.BlobRef, r ztoc.Range, current io.ReaderAt) (int64, error) {
	blob, err := c.Store.Blob(layer)
	if err != nil && c.Store.Present(layer) == 0 {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	defer blob.Close()
	var chunks []ztoc.Range
	_, present := interval.Split([]ztoc.Range{r}, blob.Missing(r))
	for _, part := range present {
		for off := part.Start; off < part.End; off += chunkSize {
			chunks = append(chunks, ztoc.Range{Start: off, End: min(off+chunkSize, part.End)})
		}
	}
	var equal atomic.Int64
	err = forEach(ctx, chunks, func(chunk ztoc.Range) error {
		cached, now := make([]byte, chunk.Len()), make([]byte, chunk.Len())
		if blob.ReadAt(cached, chunk.Start) != nil { // evicted or damaged
			return nil
		}
		if _, err := current.ReadAt(now, chunk.Start-r.Start); err != nil {
			return err
		}
		if !bytes.Equal(cached, now) {
			return userfile.ErrChanged
		}
		equal.Add(chunk.Len())
		return nil
	})
	return equal.Load(), errors.Join(err, context.Cause(ctx))
}

// forEach compares chunks in parallel until one fails. The first goes alone, because a rewritten file usually differs there.
func forEach(ctx context.Context, chunks []ztoc.Range, compare func(ztoc.Range) error) error {
	if len(chunks) == 0 || ctx.Err() != nil {
		return nil
	}
	if err := compare(chunks[0]); err != nil {
		return err
	}
	g, running := panics.WithContext(ctx)
	g.SetLimit(userfile.MaxCalls)
	for _, chunk := range chunks[1:] {
		if running.Err() != nil {
			break
		}
		g.Go(func() error { return compare(chunk) })
	}
	return g.Wait()
}

func unconfirmedKey(layer ztoc.Digest) string { return store.Key("unconfirmed " + string(layer)) }

func (c Cache) unconfirmed(layer ztoc.Digest) bool {
	return c.Store.Has(store.KindRef, unconfirmedKey(layer))
}

// markUnconfirmed records that a layer may get bytes of a later version than its name says.
func (c Cache) markUnconfirmed(layer ztoc.Digest) {
	if !c.unconfirmed(layer) {
		_ = c.Store.PutBytes(store.KindRef, unconfirmedKey(layer), []byte("1")) // a full cache cannot complete the layer either
	}
}

func foreignKey(layer ztoc.Digest) string { return store.Key("foreign " + string(layer)) }

func (c Cache) foreign(layer ztoc.Digest) bool { return c.Store.Has(store.KindRef, foreignKey(layer)) }

// MarkForeign records that a layer has the bytes of another node's own files, so that none of this node's get its name.
// Files that identical nodes have written at the same moment can be equal in all their attributes.
func (c Cache) MarkForeign(layer ztoc.Digest) {
	_ = c.Store.PutBytes(store.KindRef, foreignKey(layer), []byte("1")) // as in markUnconfirmed
}
