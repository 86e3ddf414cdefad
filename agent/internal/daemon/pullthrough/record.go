package pullthrough

import (
	"encoding/json"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/mirror"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
	"github.com/muster-hpc/muster/ztoc"
)

// nameTTL bounds the time between a client's request for a tag and those for the manifests that it leads to.
const nameTTL = 10 * time.Minute

// An imageName is how a client has found a manifest. Either field may be empty.
type imageName struct {
	tag   string
	index ztoc.Digest
}

// trackName returns the name of a manifest that was requested as ref, and forwards it to the manifests of an index.
func (s *Source) trackName(r mirror.Request, ref string, doc origin.Manifest) imageName {
	key := pullKey{clientID(r), doc.Digest}
	name, _ := s.names.Get(key)
	if ref != string(doc.Digest) {
		name.tag = ref
		s.names.Put(key, name, nameTTL)
	}
	var index struct {
		Manifests []struct{ Digest ztoc.Digest }
	}
	_ = json.Unmarshal(doc.Body, &index) // anything else has no manifests
	for _, m := range index.Manifests {
		s.names.Put(pullKey{clientID(r), m.Digest}, imageName{name.tag, doc.Digest}, nameTTL)
	}
	return name
}

// recordImage remembers the sizes of a manifest's blobs, and tells the cache that they belong together and by which name.
func (s *Source) recordImage(r mirror.Request, ref string, doc origin.Manifest) {
	name, reference := s.trackName(r, ref, doc), r.Name()
	if name.tag != "" {
		reference += ":" + name.tag
	}
	reference += "@" + string(doc.Digest)
	im := store.Image{Key: doc.Digest.Hex(), Files: []store.File{{Kind: store.KindManifest, Key: doc.Digest.Hex()}}}
	for _, b := range doc.Blobs() {
		s.sizes.Put(pullKey{clientID(r), b.Digest}, b.Size, memo.Forever)
		im.Blobs = append(im.Blobs, b.Ref())
	}
	if len(im.Blobs) == 0 {
		return
	}
	if old, err := s.Cache.Store.Image(im.Key); err == nil {
		im = old // a job's record says more
	}
	asked, _ := origin.ParseReference(reference) // the mirror has validated it
	if name.tag != "" {
		asked.Digest = ""
	}
	hasName := cachedimage.KnownAs(im, asked)
	hasIndex := name.index == "" || name.index == im.IndexDigest
	if hasName && hasIndex {
		return
	}
	im.Reference, im.IndexDigest = reference, name.index
	if err := s.Cache.Store.PutImage(im); err != nil {
		s.Node.Log.Debug("cannot record the image in the cache", "image", im.Reference, "cause", err)
	}
}
