package image

import (
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/ztoc"
)

// Blobs returns the image's layers, and the seekable blobs that are derived from them.
func (im *Image) Blobs() (blobs []ztoc.BlobRef) {
	for _, l := range im.indexed.Layers {
		blobs = append(blobs, l.Ref())
		if l.Derived() {
			blobs = append(blobs, l.Blob())
		}
	}
	return blobs
}

// record tells the store what belongs to the image, for cache ls, gc and rm.
func (im *Image) record() store.Image {
	img := im.Resolved
	rec := store.Image{Key: img.Digest.Hex(), Reference: img.Ref.String(), IndexDigest: img.IndexDigest, Blobs: im.Blobs()}
	if im.o.Layers > 0 { // not the image, but what others have in common with it
		rec.Key = store.Key(fmt.Sprintf("%s lowest %d", rec.Key, im.o.Layers))
	}
	add := func(kind store.Kind, key string) { rec.Files = append(rec.Files, store.File{Kind: kind, Key: key}) }
	add(store.KindProfile, im.startKey)
	add(store.KindZtoc, hintsKey(img))
	add(store.KindWarm, im.warmKey())
	for _, key := range cachedimage.RefKeys(img, img.Ref, im.o.Platform) {
		add(store.KindRef, key)
	}
	// A mount by tag and one by digest share this record, and a job's mount does not know which of them it is.
	published := []layerindex.Scope{layerindex.Repository(img.Ref), layerindex.Covered(img)}
	scopes := scopesOf("")
	if !im.indexed.Trusted() {
		scopes = append(scopesOf(im.o.Job), published...)
	}
	for _, l := range im.indexed.Layers {
		for _, scope := range scopes {
			rec.Files = append(rec.Files, scope.File(l.Digest))
		}
		for _, scope := range append(scopesOf(""), published...) {
			rec.Files = append(rec.Files, scope.DigestsFile(l.Digest), scope.DigestsSourceFile(l.Digest))
		}
	}
	im.donors.record(&rec, im.o.planName(img))
	for _, key := range tableKeys(im.indexed) {
		add(store.KindTable, im.indexed.Scoped(key))
	}
	if im.o.Squashfs {
		add(store.KindTable, im.indexed.SquashfsKey(im.o.extraFiles(img), im.o.Presentation))
	}
	if im.o.Verified { // mounts may use other indexes, and what they have cached still belongs to the image
		rec.Files = withRecordedFiles(im.o.Store, rec)
	}
	if err := im.o.Store.PutImage(rec); err != nil {
		im.o.Log.Debug("cannot record the image in the cache", "cause", err)
	}
	return rec
}

// withRecordedFiles returns the files of a record, and those of the record that it replaces.
func withRecordedFiles(st *store.Store, rec store.Image) []store.File {
	old, _ := st.Image(rec.Key) // without it, garbage collection removes those files
	only := slices.DeleteFunc(old.Files, func(f store.File) bool { return f.Kind == store.KindRef || slices.Contains(rec.Files, f) })
	return append(rec.Files, only...) // the store keeps references by itself
}

// leaveRoom makes room on a disk that users share, and notes if the next start will have to download the image again.
func (im *Image) leaveRoom(recorded store.Image) {
	isTransient := !im.o.Store.LeaveRoomFor(recorded)
	im.skipsWarm.Store(isTransient)
	isOnlyCopy := im.o.Alone && !im.o.Apptainer && !im.o.Export && !im.o.ForIndex && !im.Resolved.Ref.IsLocal()
	if isTransient && isOnlyCopy && im.Fallback == "" {
		im.Fallback = fmt.Sprintf("%s will not stay cached, because the disk of %s is short of space; "+
			"set MUSTER_STORE_DIR to a larger disk, or MUSTER_STORE_QUOTA to let the cache use more", im.Resolved.Ref, im.o.Store.Dir())
	}
}
