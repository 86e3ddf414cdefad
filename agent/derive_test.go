package agent_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// A single zstd frame is recognized from its beginning, and every node derives its seekable blob before it mounts.
func TestSingleFrameZstdIsDerivedWhileStaging(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	tar, err := layer(t, 1, 2*ztoc.MaxBlock).Uncompressed()
	must(err)
	archive, err := io.ReadAll(tar)
	must(err)
	frame := images.ZstdSingle(archive)
	l := origin.Descriptor{MediaType: images.MediaLayerZstd, Digest: ztoc.DigestOf(frame), Size: int64(len(frame))}
	r := bytes.NewReader(frame)
	src := layerindex.Source{Open: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(r), nil }}
	if _, err := (layerindex.Builder{Cores: 1}).Index(t.Context(), l, src); !errors.Is(err, ztoc.ErrNoRestart) || r.Len() == 0 {
		t.Errorf("indexing ended with %v, and left %d of %d bytes unread", err, r.Len(), len(frame))
	}

	w := newWorld(t)
	layout := filepath.Join(w.dir, "layout")
	must(images.WriteLayout(layout, images.NewLayer(l.MediaType, frame, archive)))
	_, err = registry.Push(t.Context(), w.direct, layout, "")
	must(err)
	nodes := w.swarm(2, nil)
	if w.stage(nodes[0], 2, func(q *control.StageRequest) { q.NoMount = false }).Failed > 0 {
		t.Fatal("staging failed")
	}
	client, err := origin.New(origin.Options{})
	must(err)
	defer client.Close()
	ref, err := origin.ParseReference(w.image)
	must(err)
	repo, err := client.Repository(ref)
	must(err)
	for _, n := range nodes {
		img, err := image.Open(t.Context(), image.Options{Repo: repo, Store: n.store})
		must(err)
		if got := img.Layers[0]; got.Mode != image.ModeKept || got.Inflated != int64(len(archive)) {
			t.Errorf("%s: a mount would open the layer as %+v", n.name, got)
		}
		must(img.Close())
	}
}
