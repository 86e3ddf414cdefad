package containerd

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

func TestRefusalLastsUntilItsLayerArrives(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 16 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	layer, notFound := []byte("second layer"), errors.New("404")
	table := newRefusalTable(st)
	table.add(fault{image: "app", layer: 1, cause: notFound, blob: ztoc.BlobRef{Digest: ztoc.DigestOf(layer), Size: int64(len(layer))}})
	expect := func(tree snapshotter.Tree, want error) {
		t.Helper()
		if got := table.cause(tree); got != want {
			t.Errorf("%+v: %v, want %v", tree, got, want)
		}
	}
	cache := func(b []byte) {
		t.Helper()
		if _, err := st.Import(bytes.NewReader(b), int64(len(b))); err != nil {
			t.Fatal(err)
		}
	}
	cache([]byte("third layer"))
	expect(snapshotter.Tree{Image: "app"}, notFound)
	expect(snapshotter.Tree{Image: "app", Layers: 2}, notFound)
	expect(snapshotter.Tree{Image: "app", Layers: 1}, nil)
	expect(snapshotter.Tree{Image: "other"}, nil)
	cache(layer)
	expect(snapshotter.Tree{Image: "app"}, nil)
}

func TestUnconfirmedRefusalExpires(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 16 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	synctest.Test(t, func(t *testing.T) {
		table, tree := newRefusalTable(st), snapshotter.Tree{Image: "app"}
		f := fault{image: "app", cause: errors.New("404"), blob: ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("x")), Size: 1}}
		for range 10 {
			table.add(f)
			time.Sleep(listInterval)
			if table.cause(tree) == nil {
				t.Fatal("a confirmed refusal has ended")
			}
		}
		time.Sleep(resumeInterval)
		if err := table.cause(tree); err != nil {
			t.Errorf("without confirmation: %v", err)
		}
	})
}
