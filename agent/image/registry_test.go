package image

import (
	"archive/tar"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// zeroLayer is an uncompressed layer with files of the given size.
func zeroLayer(t *testing.T, files int, size int64) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for i := range files {
		check(t, w.WriteHeader(&tar.Header{Name: fmt.Sprint(i), Size: size}))
		_, err := w.Write(make([]byte, size))
		check(t, err)
	}
	check(t, w.Close())
	return b.Bytes()
}

func worldWithLayer(t *testing.T, layer []byte) *world {
	h, err := registry.NewHandler(t.TempDir(), registry.Options{})
	check(t, err)
	p, err := registry.StartProxy(h)
	check(t, err)
	t.Cleanup(func() { p.Close() })
	w := &world{t, p, p.Addr + "/test:latest"}
	w.pushLayers("latest", layer, 1)
	return w
}

// pushLayers tags an image that consists of n copies of layer.
func (w *world) pushLayers(tag string, layer []byte, n int) {
	t, repo := w.t, w.repo()
	push := func(mediaType string, b []byte) descriptor {
		ref := ztoc.BlobRef{Digest: ztoc.DigestOf(b), Size: int64(len(b))}
		check(t, repo.PushBlob(t.Context(), ref, func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(b)), nil }))
		return descriptor{MediaType: mediaType, Digest: string(ref.Digest), Size: ref.Size}
	}
	l := push("application/vnd.oci.image.layer.v1.tar", layer)
	config, err := json.Marshal(map[string]any{
		"os": "linux", "architecture": runtime.GOARCH, "rootfs": map[string]any{"diff_ids": slices.Repeat([]string{l.Digest}, n)},
	})
	check(t, err)
	manifest, err := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": origin.MediaTypeManifest,
		"config": push(origin.MediaTypeConfig, config), "layers": slices.Repeat([]descriptor{l}, n),
	})
	check(t, err)
	_, err = repo.PushManifest(t.Context(), origin.MediaTypeManifest, manifest, tag)
	check(t, err)
	w.proxy.ResetLog()
}

func (w *world) pushIndex() origin.Image {
	im := w.open(newStore(w.t))
	x, err := im.MakeIndex(w.t.Context(), IndexOptions{})
	check(w.t, err)
	check(w.t, x.Push(w.t.Context(), w.repo()))
	w.proxy.ResetLog()
	return im.Resolved
}

// openPromptly opens the image with a deadline that any of the client's ordinary timeouts would exceed.
func (w *world) openPromptly(s *store.Store) *Image {
	c, err := origin.New(origin.Options{Idle: time.Hour})
	check(w.t, err)
	repo, err := c.Repository(w.repo().Reference())
	check(w.t, err)
	ctx, cancel := context.WithTimeout(w.t.Context(), 19*time.Second)
	defer cancel()
	im, err := Open(ctx, Options{Repo: repo, Store: s})
	check(w.t, err)
	w.t.Cleanup(func() {
		im.Close()
		c.Close()
	})
	return im
}

func TestCachedImageCostsOneHEAD(t *testing.T) {
	w, s := worldWithLayer(t, zeroLayer(t, 1, 1)), newStore(t)
	first := w.open(s)
	w.proxy.ResetLog()
	w.open(s)
	if log := w.proxy.Log(registry.Match{}); len(log) != 1 || log[0].Method != "HEAD" {
		t.Errorf("requests: %+v", log)
	}
	w.pushLayers("latest", zeroLayer(t, 2, 1), 1)
	if w.open(s).Resolved.Digest == first.Resolved.Digest {
		t.Error("a moved tag goes unnoticed")
	}
	w.proxy.Inject(registry.Match{Method: "HEAD"}, 1, registry.Answer(405, ""))
	if w.open(s).Offline {
		t.Error("a registry without HEAD counts as down")
	}
	w.proxy.Inject(registry.Match{}, 0, registry.Answer(403, ""))
	if _, err := w.try(s); !errors.Is(err, origin.ErrUnauthorized) {
		t.Errorf("after access was revoked: %v", err)
	}
}

func TestOnlyADigestStartsWithoutRegistry(t *testing.T) {
	for name, fault := range map[string]registry.Action{"reset": registry.Reset(), "429": registry.TooMany(0), "silent": registry.Hang()} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, s := worldWithLayer(t, zeroLayer(t, 1, 1)), newStore(t)
			first := w.open(s)
			w.proxy.Inject(registry.Match{}, 0, fault)
			if !w.open(s, cachedAs(first), func(o *Options) { o.Access = AccessIfAvailable }).Offline {
				t.Error("not reported as offline")
			}
			if _, err := w.try(s); !origin.Unavailable(err) {
				t.Errorf("the tag: %v", err)
			}
		})
	}
}

func TestOptionalIndexIsNotWaitedFor(t *testing.T) {
	for name, tt := range map[string]struct {
		kind  registry.Kind
		fault registry.Action
		want  Mode
	}{
		"referrers hang":        {registry.Referrers, registry.Hang(), ModeIndex}, // found by the fallback tag
		"manifests hang":        {registry.Manifest, registry.Hang(), ModePulled},
		"blobs trickle":         {registry.Blob, registry.Trickle(20), ModePulled},
		"blobs fail":            {registry.Blob, registry.Answer(500, ""), ModePulled},
		"blobs are missing":     {registry.Blob, registry.Answer(404, ""), ModePulled},
		"everything is limited": {"", registry.TooMany(time.Minute), ModePulled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := worldWithLayer(t, zeroLayer(t, 1, WholeBelow))
			img := w.pushIndex()
			needed := []string{"latest", string(ztoc.DigestOf(img.Config)), string(img.Layers[0].Digest)}
			w.proxy.Inject(registry.Match{Kind: tt.kind, Where: func(r *registry.Record) bool { return !slices.Contains(needed, r.Ref) }}, 0, tt.fault)
			im := w.openPromptly(newStore(t))
			if l := im.Layers[0]; l.Mode != tt.want || (im.Fallback == "") != (tt.want == ModeIndex) {
				t.Errorf("%+v, want %s; the user is told %q", l, tt.want, im.Fallback)
			}
		})
	}
}

func TestIgnoredRangesWithIndex(t *testing.T) {
	w := worldWithLayer(t, zeroLayer(t, 8, 1<<20))
	layer := w.pushIndex().Layers[0]
	ofLayer := registry.Match{Ref: string(layer.Digest)}
	for name, cold := range map[string]registry.Match{"all blobs": {Kind: registry.Blob}, "the layer only": ofLayer} {
		w.proxy.Clear()
		w.proxy.ResetLog()
		w.proxy.Inject(cold, 0, registry.IgnoreRange())
		im := w.open(newStore(t))
		checkDiffIDs(t, im)
		// One request finds out and is dropped, the other fetches the layer.
		if n, got := w.proxy.Count(ofLayer), im.Fetched().OriginBytes; n != 2 || got != layer.Size {
			t.Errorf("%s: %d requests, %d bytes for %d", name, n, got, layer.Size)
		}
	}
}

func TestFirstPullUsesRanges(t *testing.T) {
	layer := zeroLayer(t, 30, 1<<20)
	w := worldWithLayer(t, layer)
	s, err := store.Open(t.TempDir(), store.Options{Quota: 16 << 30})
	check(t, err)
	t.Cleanup(func() { s.Close() })
	im := w.open(s, func(o *Options) { o.Alone = true })
	if got := im.Fetched(); got.OriginRequests != 4 || got.OriginBytes != int64(len(layer)) {
		t.Errorf("for %d bytes: %+v", len(layer), got)
	}
}

func TestLayerLimit(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long")
	}
	layer := zeroLayer(t, 1, 1)
	w := worldWithLayer(t, layer)
	w.pushLayers("latest", layer, origin.MaxLayers+1)
	if _, err := w.try(newStore(t)); !errors.Is(err, origin.ErrUnsupported) || !strings.Contains(err.Error(), "4097 layers") || w.blobBytes() > 0 {
		t.Errorf("%v after %d bytes", err, w.blobBytes())
	}
	w.pushLayers("latest", layer, origin.MaxLayers)
	if n := len(w.open(newStore(t)).Layers); n != origin.MaxLayers {
		t.Errorf("%d layers", n)
	}
}
