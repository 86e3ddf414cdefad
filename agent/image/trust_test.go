package image

import (
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

func trusting(trust IndexTrust) func(*Options) { return func(o *Options) { o.Trust = trust } }

// byDigest returns the world under the name of its current image's digest.
func (w *world) byDigest() *world {
	img, err := w.repo().Resolve(w.t.Context(), "")
	check(w.t, err)
	return &world{w.t, w.proxy, img.Ref.WithDigest(img.Digest).String()}
}

func TestWrongAttachedIndex(t *testing.T) {
	w, series := emptyWorld(t), images.NewSeries(9, 2*WholeBelow)
	series.Set("right-name", "content")
	w.pushBuild(series, asTar)
	x, err := w.open(newStore(t)).MakeIndex(t.Context(), IndexOptions{PlainSOCI: true})
	check(t, err)
	check(t, x.Push(t.Context(), w.repo()))
	_, err = registry.FalsifyIndex(t.Context(), w.ref, "right-name", "wrong-name")
	check(t, err)

	for name, c := range map[string]struct {
		named *world
		trust TrustSettings
		want  string
	}{
		"a tag":                       {w, TrustSettings{}, "wrong-name"},
		"a digest":                    {w.byDigest(), TrustSettings{}, "right-name"},
		"an approved tag":             {w, TrustSettings{HasPolicy: true}, "right-name"},
		"a tag with self":             {w, TrustSettings{Self: true, Attached: true}, "right-name"},
		"a digest on a trusting site": {w.byDigest(), TrustSettings{Attached: true, HasPolicy: true}, "wrong-name"},
	} {
		t.Run(name, func(t *testing.T) {
			cold, afterTag := newStore(t), newStore(t)
			check(t, w.open(afterTag).Close())
			for _, st := range []*store.Store{cold, afterTag} {
				im := c.named.open(st, trusting(c.trust.Trust()))
				if _, ok := im.Table().Lookup(tree.Root, []byte(c.want)); !ok {
					t.Errorf("%s is missing; layers: %+v", c.want, im.Layers)
				}
			}
		})
	}
}

func TestDigestUsesTheIndexesThatItCovers(t *testing.T) {
	w := newWorld(t, "estargz")
	for trust, want := range map[IndexTrust]Mode{TrustByName: ModeTOC, TrustBuilt: ModePulled} {
		if got := w.byDigest().open(newStore(t), trusting(trust)).Layers[0].Mode; got != want {
			t.Errorf("trust %d: the mode is %s, not %s", trust, got, want)
		}
	}
}

// An index in the site's location is enough for a digest, and so are the file digests that this node has computed of an earlier version.
// Those that an earlier version merely claims are not.
func TestDigestReusesNoClaimedFile(t *testing.T) {
	for _, isClaimed := range []bool{false, true} {
		w, st, series := emptyWorld(t), newStore(t), images.NewSeries(9, WholeBelow)
		series.Set(patchedFile, unpatched)
		w.pushBuild(series, asTar)
		if isClaimed {
			w.attachIndex(claim(t, patchedFile, patched))
		}
		readFiles(t, w.open(st), series.Files(), nil)
		series.Set(patchedFile, patched)
		w.pushBuild(series, asTar)
		client, err := origin.New(origin.Options{})
		check(t, err)
		location, err := client.IndexLocation(filepath.Join(t.TempDir(), "indexes"))
		check(t, err)
		located := func(o *Options) { o.IndexLocation = location }
		_, err = w.open(newStore(t), smallSpans, located, func(o *Options) { o.Verified = true }).PushToLocation(t.Context())
		check(t, err)

		im := w.byDigest().open(st, located)
		readFiles(t, im, series.Files(), nil)
		if l := im.Layers[1]; l.Mode != ModeIndex || isClaimed != (l.Reused == 0) {
			t.Errorf("claimed: %v; layer: %+v", isClaimed, l)
		}
	}
}
