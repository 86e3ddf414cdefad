package reuse

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Lazy starts have left 40 tags of one repository, of which only the oldest is complete.
func TestCachedDescribesOnlyTheNewestVersionsAndACompleteOne(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	ref, _ := origin.ParseReference("127.0.0.1:5000/app:1")
	images := map[ztoc.Digest]origin.Image{}
	for i := range 40 {
		content := fmt.Append(nil, "layer ", i)
		layer, manifest := origin.Descriptor{Digest: ztoc.DigestOf(content), Size: int64(len(content))}, ztoc.DigestOf(fmt.Append(nil, i))
		images[manifest] = origin.Image{Digest: manifest, Layers: []origin.Descriptor{layer}}
		blob, err := st.Blob(layer.Ref())
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			err = blob.WriteAt(content, 0)
		}
		_ = blob.Close()
		if err == nil {
			err = st.PutImage(store.Image{Key: manifest.Hex(), Reference: ref.String(), Blobs: []ztoc.BlobRef{layer.Ref()}, Created: time.Unix(1e9+int64(i), 0)})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	var described int
	list := Cached(st, ref, "", func(d ztoc.Digest) (origin.Image, error) { described++; return images[d], nil })
	if described != minListed+1 || !slices.ContainsFunc(list, Version.isComplete) {
		t.Errorf("%d versions were described: %v", described, list)
	}
}
