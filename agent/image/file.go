package image

import (
	"context"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// slowImportRate, in bytes per second, bounds the wait for another process that imports the same layer.
const slowImportRate = 20 << 20

// ImportLayer implements origin.FileOptions.Import. It copies a layer of an image file into the store while hashing
// it and remembers the digest, so that a node reads an unchanged file only once.
func ImportLayer(ctx context.Context, st *store.Store, key string, layer *io.SectionReader) (ztoc.Digest, error) {
	key = store.Key("digest of " + key)
	waiting, cancel := context.WithTimeout(ctx, time.Duration(30+layer.Size()/slowImportRate)*time.Second)
	defer cancel()
	defer st.Lock(waiting, key)()
	if f, err := st.Get(store.KindRef, key); err == nil {
		defer f.Close()
		b, _ := io.ReadAll(f)
		if d, err := ztoc.ParseDigest(string(b)); err == nil {
			return d, nil
		}
	}
	d, err := st.Import(layer, layer.Size())
	if err == nil {
		_ = st.PutBytes(store.KindRef, key, []byte(d)) // without it the file is read again next time
	}
	return d, err
}

// cacheFile connects the repository of an image file to the store.
func (o *opener) cacheFile() {
	if file, ok := o.Repo.(*origin.File); ok && !file.Configured() {
		o.Repo = origin.OpenFile(file.Reference(), origin.FileOptions{
			Import: func(ctx context.Context, key string, layer *io.SectionReader) (ztoc.Digest, error) {
				return ImportLayer(ctx, o.Store, key, layer)
			},
			Resolved: func(context.Context) (origin.Image, error) { return o.img, nil },
		})
	}
}

// originBytes returns what the image has cost its origin so far.
func (o *opener) originBytes(fetched int64) int64 {
	if file, ok := o.Repo.(*origin.File); ok {
		return file.BytesRead()
	}
	return o.documents + fetched
}
