package containerd

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

func describe(layers ...string) (list []origin.Descriptor) {
	for _, l := range layers {
		list = append(list, origin.Descriptor{Digest: ztoc.DigestOf([]byte(l)), Size: int64(len(l))})
	}
	return list
}

func TestRefusalLastsUntilAllLayersArrive(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{Quota: 16 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	table, notFound := newRefusalTable(st), errors.New("404")
	expect := func(tree snapshotter.Tree, want error) {
		t.Helper()
		if got := table.cause(tree); got != want {
			t.Errorf("%+v: %v, want %v", tree, got, want)
		}
	}
	cache := func(layer string) {
		t.Helper()
		if _, err := st.Import(strings.NewReader(layer), int64(len(layer))); err != nil {
			t.Fatal(err)
		}
	}
	cache("first")
	table.add(fault{image: "app", layer: 1, cause: notFound, layers: describe("first", "second", "third", "fourth")})
	cache("fourth")
	expect(snapshotter.Tree{Image: "app"}, notFound)
	expect(snapshotter.Tree{Image: "app", Layers: 2}, notFound)
	expect(snapshotter.Tree{Image: "app", Layers: 1}, nil)
	expect(snapshotter.Tree{Image: "other"}, nil)
	cache("second") // from another image's repository
	expect(snapshotter.Tree{Image: "app", Layers: 2}, nil)
	expect(snapshotter.Tree{Image: "app"}, notFound)
	cache("third")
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
		f := fault{image: "app", cause: errors.New("404"), layers: describe("x")}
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
