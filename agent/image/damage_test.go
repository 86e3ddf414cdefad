package image

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// damageIndex flips a bit of a layer's trusted index, in place.
func damageIndex(t *testing.T, st *store.Store, l origin.Descriptor) {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(st.Dir(), "files", "ztoc", l.Digest.Hex()), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	info, _ := f.Stat()
	b := make([]byte, 1)
	f.ReadAt(b, info.Size()/2)
	if _, err := f.WriteAt([]byte{b[0] ^ 0x40}, info.Size()/2); err != nil {
		t.Fatal(err)
	}
}

func TestIndexDamagedAfterLoadingIsNotPassedOn(t *testing.T) {
	w, st := newWorld(t, "gzip"), newStore(t)
	im, indexes := w.open(st), layerindex.In(st)
	layers := im.Resolved.Layers
	intact := indexes.Get(layers[0], layerindex.Trusted)
	// The survey loads the first layer's index, and then waits for the second's.
	if err := indexes.Delete(layers[1].Digest, layerindex.Trusted); err != nil {
		t.Fatal(err)
	}
	damaged := false
	s, err := Survey(t.Context(), Options{Repo: w.repo(), Store: st, PeerIndexes: func(context.Context, origin.Image, []origin.Descriptor) [][]byte {
		damageIndex(t, st, layers[0])
		damaged = true
		return nil
	}})
	if err != nil || !damaged {
		t.Fatal(damaged, err)
	}
	if s.Tables[0] != nil && !bytes.Equal(s.Tables[0], intact) {
		t.Error("the job's nodes get the damaged index")
	}
	if _, err := im.MakeIndex(t.Context(), IndexOptions{}); err == nil {
		t.Error("the damaged index can be pushed")
	}
}
