package snapshotter_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/identity"

	"github.com/muster-hpc/muster/agent/snapshotter"
)

// album is Images whose mounts are directories with a file for each layer.
type album struct {
	dir    string
	images map[string]snapshotter.Staged // by name@digest

	mu     sync.Mutex
	staged []string
	asked  int // how often an image was to be staged
	broken error
	coming chan struct{}       // closed when images can be mounted; nil: they can
	lame   error               // why none can be mounted although it was staged
	layers []snapshotter.Layer // of every image, to unpack

	trimmed sync.Map // the last argument of Trim, by image
}

// add may run while the snapshotter mounts an earlier image in the background.
func (a *album) add(ref string, s snapshotter.Staged) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.images[ref+"@sha256:1"] = s
}

func (a *album) Layers(context.Context, string) ([]snapshotter.Layer, func(), error) {
	return a.layers, func() {}, nil
}

func (a *album) Resolve(_ context.Context, ref, manifest string) (string, error) {
	return ref + "@" + manifest, nil
}

func (a *album) Stage(_ context.Context, image string, lazy bool) (snapshotter.Staged, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.asked++
	s, ok := a.images[image]
	switch {
	case a.broken != nil:
		return s, a.broken
	case !ok:
		return s, errors.New("no such image")
	case lazy && s.Whole != "":
		return s, errors.New("not lazy: " + s.Whole)
	}
	a.staged = append(a.staged, image)
	return s, nil
}

func (a *album) Mount(ctx context.Context, t snapshotter.Tree) (string, error) {
	if a.coming != nil {
		select {
		case <-a.coming:
		case <-ctx.Done():
			return "", context.Cause(ctx)
		}
	}
	if a.lame != nil {
		return "", a.lame
	}
	a.mu.Lock()
	ids := a.images[t.Image].DiffIDs
	a.mu.Unlock()
	if t.Layers > 0 {
		ids = ids[:t.Layers]
	}
	dir := filepath.Join(a.dir, strings.NewReplacer("/", "_", ":", "_").Replace(t.Image), string(rune('0'+len(ids))))
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	for i, id := range ids {
		if err := os.WriteFile(filepath.Join(dir, string(rune('a'+i))), []byte(id), 0o644); err != nil {
			return "", err
		}
	}
	return dir, nil
}

func (a *album) End(image string) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.staged = slices.DeleteFunc(a.staged, func(s string) bool { return s == image })
	return nil
}

func (a *album) Staged() []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.staged)
}

// A puller does what containerd's unpacker does, and its metadata store: names have a namespace in front.
type puller struct {
	snapshots.Snapshotter
	t     *testing.T
	album *album
	o     snapshotter.Options
	end   func() error
}

func newPuller(t *testing.T, change func(*snapshotter.Options)) *puller {
	t.Helper()
	if testing.Short() {
		t.Skip("needs root")
	}
	dir := t.TempDir()
	a := &album{dir: filepath.Join(dir, "trees"), images: map[string]snapshotter.Staged{}}
	p := &puller{t: t, album: a, o: snapshotter.Options{Dir: filepath.Join(dir, "root"), Images: a, Log: slog.New(slog.NewTextHandler(t.Output(), nil))}}
	if change != nil {
		change(&p.o)
	}
	p.open()
	t.Cleanup(func() { p.end() })
	return p
}

func (p *puller) open() {
	p.t.Helper()
	var err error
	if p.Snapshotter, p.end, err = serve(p.t.Context(), p.o); err != nil {
		p.t.Fatal(err)
	}
}

// image adds an image whose layers have these names.
func (p *puller) image(ref, whole string, layers ...string) snapshotter.Staged {
	s := snapshotter.Staged{Whole: whole}
	for _, l := range layers {
		s.DiffIDs = append(s.DiffIDs, digest.FromString(l).String())
	}
	p.album.add(ref, s)
	return s
}

// layer asks for one layer of an image.
func (p *puller) layer(ref, parent string, s snapshotter.Staged, i int, more map[string]string) ([]mount.Mount, error) {
	labels := map[string]string{
		"containerd.io/snapshot.ref": chain(s, i), "containerd.io/snapshot/cri.image-ref": ref, "containerd.io/snapshot/cri.manifest-digest": "sha256:1",
	}
	for k, v := range more {
		labels[k] = v
	}
	return p.Prepare(p.t.Context(), "ns/1/extract-x "+chain(s, i), parent, snapshots.WithLabels(labels))
}

func chain(s snapshotter.Staged, i int) string {
	var ids []digest.Digest
	for _, d := range s.DiffIDs[:i+1] {
		ids = append(ids, digest.Digest(d))
	}
	return identity.ChainID(ids).String()
}

// found is what containerd's metadata store finds after "already exists", or nil.
func (p *puller) found(target, parent string) (got *snapshots.Info) {
	p.t.Helper()
	err := p.Walk(p.t.Context(), func(_ context.Context, i snapshots.Info) error {
		got = &i
		return nil
	}, `labels."containerd.io/snapshot.ref"==`+target+`,parent=="`+parent+`"`)
	if err != nil {
		p.t.Fatal(err)
	}
	return got
}

// pull pulls an image all of whose layers are to be lazy, and gives the name of the last.
func (p *puller) pull(ref string, s snapshotter.Staged) (parent string) {
	p.t.Helper()
	for i := range s.DiffIDs {
		if _, err := p.layer(ref, parent, s, i, nil); !errdefs.IsAlreadyExists(err) {
			p.t.Fatalf("layer %d: %v", i, err)
		}
		got := p.found(chain(s, i), parent)
		if got == nil {
			p.t.Fatalf("layer %d is not there", i)
		}
		parent = got.Name
	}
	return parent
}

// names are the files that a mounted snapshot has.
func (p *puller) names(m []mount.Mount, err error) string {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
	dir := p.t.TempDir()
	if err := mount.All(m, dir); err != nil {
		p.t.Fatalf("%v: %v", m, err)
	}
	defer mount.UnmountAll(dir, 0)
	entries, err := os.ReadDir(dir)
	if err != nil {
		p.t.Fatal(err)
	}
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return strings.Join(names, " ")
}

func (p *puller) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

// TestLazy pulls an image, runs it, commits what was changed, and removes it all.
func TestLazy(t *testing.T) {
	p := newPuller(t, nil)
	top := p.pull("r/i", p.image("r/i", "", "1", "2", "3"))
	if p.album.asked != 1 {
		t.Errorf("an image was staged %d times for its layers", p.album.asked)
	}
	if got := p.names(p.Prepare(t.Context(), "ns/9/c", top)); got != "a b c" {
		t.Errorf("a container has %q", got)
	}
	if got := p.names(p.View(t.Context(), "ns/10/v", top)); got != "a b c" {
		t.Errorf("a view has %q", got)
	}
	m, err := p.Mounts(t.Context(), "ns/9/c")
	p.must(err)
	if l := strings.Count(strings.Join(m[0].Options, ","), ":"); l != 0 {
		t.Errorf("more than one directory below a container: %v", m)
	}
	dir := t.TempDir()
	p.must(mount.All(m, dir))
	p.must(os.Remove(filepath.Join(dir, "a")))
	p.must(os.WriteFile(filepath.Join(dir, "new"), []byte("new"), 0o644))
	p.must(mount.UnmountAll(dir, 0))
	p.must(p.Commit(t.Context(), "ns/11/made", "ns/9/c"))
	if got := p.names(p.View(t.Context(), "ns/12/v", "ns/11/made")); got != "b c new" {
		t.Errorf("what was committed has %q", got)
	}
	if got := p.names(p.Prepare(t.Context(), "ns/13/c", "ns/11/made")); got != "b c new" {
		t.Errorf("a container of it has %q", got)
	}
	if err := p.Remove(t.Context(), top); err == nil {
		t.Error("an image was removed that containers use")
	}
	for _, k := range []string{"ns/13/c", "ns/12/v", "ns/10/v", "ns/11/made"} {
		p.must(p.Remove(t.Context(), k))
	}
	for top != "" {
		if len(p.album.Staged()) == 0 {
			t.Error("unmounted while layers are there")
		}
		i, err := p.Stat(t.Context(), top)
		p.must(err)
		p.must(p.Remove(t.Context(), top))
		top = i.Parent
	}
	if s := p.album.Staged(); len(s) > 0 {
		t.Errorf("still mounted: %v", s)
	}
	if left, _ := filepath.Glob(filepath.Join(p.o.Dir, "snapshots", "*")); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
}

// TestSharedBase runs the lowest layers of an image as an image, and unpacks another one onto them.
func TestSharedBase(t *testing.T) {
	p := newPuller(t, nil)
	s := p.image("r/i", "", "1", "2", "3")
	p.pull("r/i", s)
	if got := p.names(p.Prepare(t.Context(), "ns/1/c", chain(s, 1))); got != "a b" {
		t.Errorf("two layers have %q", got)
	}
	if got := p.names(p.View(t.Context(), "ns/2/v", chain(s, 0))); got != "a" {
		t.Errorf("one layer has %q", got)
	}
	// Another namespace has unpacked the lowest layer: what it wants next has to lie on that.
	p.names(p.Prepare(t.Context(), "other/1/x", ""))
	p.must(p.Commit(t.Context(), "other/2/base", "other/1/x"))
	if _, err := p.layer("r/i", "other/2/base", s, 1, nil); !errdefs.IsAlreadyExists(err) {
		t.Fatal(err)
	}
	got := p.found(chain(s, 1), "other/2/base")
	if got == nil {
		t.Fatal("not found on the layer that was named")
	}
	if names := p.names(p.Prepare(t.Context(), "other/3/c", got.Name)); names != "a b" {
		t.Errorf("it has %q", names)
	}
}

// TestWhy has each way of pulling leave word of itself.
func TestWhy(t *testing.T) {
	p := newPuller(t, nil)
	label := func(name, key string) string {
		i, err := p.Stat(t.Context(), name)
		p.must(err)
		return i.Labels["muster/"+key]
	}
	started := func(ref string, s snapshotter.Staged) (top string) { // a container waits for the labels, and a pull does not
		top = p.pull(ref, s)
		p.names(p.View(t.Context(), "ns/1/"+ref, top))
		return top
	}
	if top := started("r/lazy", p.image("r/lazy", "", "1")); label(top, "mode") != "lazy" {
		t.Error("not lazy")
	}
	if top := started("r/whole", p.image("r/whole", "no index", "2")); label(top, "mode") != "fetched" || label(top, "reason") != "no index" {
		t.Error("the reason is not kept")
	}
	s := p.image("r/other", "", "3", "4")
	p.album.mu.Lock()
	delete(p.album.images, "r/other@sha256:1")
	p.album.mu.Unlock()
	asked := p.album.asked
	parent := ""
	for i := range s.DiffIDs {
		key := "ns/1/extract-x " + chain(s, i)
		p.names(p.layer("r/other", parent, s, i, nil))
		// A registry's annotations come as labels.
		p.must(p.Commit(t.Context(), chain(s, i), key, snapshots.WithLabels(map[string]string{"muster/image": "r/lazy@sha256:1", "muster/layers": "0"})))
		parent = chain(s, i)
	}
	if label(parent, "mode") != "unpacked" || label(parent, "reason") != "no such image" {
		t.Errorf("%q %q", label(parent, "mode"), label(parent, "reason"))
	}
	if p.album.asked != asked+1 {
		t.Errorf("an image that cannot be had was asked for %d times", p.album.asked-asked)
	}
	if got := p.names(p.View(t.Context(), "ns/3/v", parent)); got != "" {
		t.Errorf("an image got another's files by its annotations: %s", got)
	}
	if _, err := p.Update(t.Context(), snapshots.Info{Name: parent, Labels: map[string]string{"muster/image": "x"}}, "labels.muster/image"); err == nil {
		t.Error("a label of ours was changed")
	}
	i, err := p.Update(t.Context(), snapshots.Info{Name: parent, Labels: map[string]string{"x": "y"}})
	if p.must(err); i.Labels["muster/mode"] != "unpacked" || i.Labels["x"] != "y" {
		t.Errorf("%v", i.Labels)
	}
}

// TestArrives: a pull of what has to be fetched first waits where containerd holds nothing that others need, and others do not wait.
func TestArrives(t *testing.T) {
	p := newPuller(t, nil)
	p.album.coming = make(chan struct{})
	s := p.image("r/i", "no index", "1", "2")
	top := p.pull("r/i", s) // Prepare has answered for each layer
	if _, err := p.Stat(t.Context(), chain(s, 0)); err != nil {
		t.Error(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := p.Stat(ctx, top); err == nil {
		t.Error("an image is said to be there that is on its way")
	}
	close(p.album.coming)
	if i, err := p.Stat(t.Context(), top); err != nil || i.Labels["muster/mode"] != "fetched" {
		t.Errorf("%v, %v", i.Labels, err)
	}

	p.album.lame = errors.New("the disk is full")
	top = p.pull("r/other", p.image("r/other", "no index", "3"))
	if _, err := p.Stat(t.Context(), top); err == nil || !strings.Contains(err.Error(), "the disk is full") || !strings.Contains(err.Error(), "r/other") {
		t.Errorf("it was not staged: %v", err)
	}
}

// containerd holds up all containers while one of them waits in Prepare, and lists snapshots only if each Stat succeeds.
func TestInterruptedPullHoldsUpNobody(t *testing.T) {
	p := newPuller(t, nil)
	p.album.coming = make(chan struct{})
	top := p.pull("r/i", p.image("r/i", "no index", "1", "2"))
	p.must(p.end())
	p.open()
	_, err := p.Stat(t.Context(), top)
	p.must(err)
	if _, err := p.Prepare(t.Context(), "ns/1/c", top); err == nil || !strings.Contains(err.Error(), "not ready yet") {
		t.Errorf("before the image has arrived: %v", err)
	}
	close(p.album.coming)
	_, err = p.Prepare(t.Context(), "ns/2/c", top)
	p.must(err)
}

// TestRequireLazy refuses what would have to be fetched first.
func TestRequireLazy(t *testing.T) {
	p := newPuller(t, func(o *snapshotter.Options) { o.RequireLazy = true })
	p.pull("r/lazy", p.image("r/lazy", "", "1"))
	_, err := p.layer("r/whole", "", p.image("r/whole", "no index", "2"), 0, nil)
	if !errdefs.IsFailedPrecondition(err) || !strings.Contains(err.Error(), "no index") || !strings.Contains(err.Error(), "r/whole") {
		t.Error(err)
	}
	if _, err := p.Prepare(t.Context(), "ns/1/extract-1 sha256:1", ""); !errdefs.IsFailedPrecondition(err) {
		t.Errorf("a client that names no image: %v", err)
	}
	if _, err := p.Prepare(t.Context(), "ns/1/c", ""); err != nil {
		t.Error(err)
	}
}

// TestKilled opens what a killed agent has left: half a layer, a mount without a snapshot.
func TestKilled(t *testing.T) {
	p := newPuller(t, nil)
	s := p.image("r/i", "", "1", "2")
	p.pull("r/i", s)
	p.image("r/gone", "", "3")
	if _, err := p.album.Stage(t.Context(), "r/gone@sha256:1", false); err != nil {
		t.Fatal(err)
	}
	if _, err := p.Prepare(t.Context(), "muster half "+chain(s, 1), ""); err != nil {
		t.Fatal(err)
	}
	p.must(os.MkdirAll(filepath.Join(p.o.Dir, "snapshots", "new-1", "fs"), 0o755))
	p.must(p.end())
	p.open()
	if got := p.album.Staged(); !slices.Equal(slices.Compact(got), []string{"r/i@sha256:1"}) {
		t.Errorf("staged: %v", got)
	}
	if _, err := os.Stat(filepath.Join(p.o.Dir, "snapshots", "new-1")); err == nil {
		t.Error("half a directory is left")
	}
	p.must(p.Remove(t.Context(), chain(s, 1)))
	p.must(p.Remove(t.Context(), chain(s, 0)))
	if got := p.album.Staged(); len(got) > 0 {
		t.Errorf("still staged: %v", got)
	}
}

func TestUnpackedRepositoriesAreNotLazy(t *testing.T) {
	const ref = "docker.io/library/pause:3"
	p := newPuller(t, func(o *snapshotter.Options) { o.RequireLazy, o.Unpack = true, func(r string) bool { return r == ref } })
	if m, err := p.layer(ref, "", p.image(ref, "", "1"), 0, nil); err != nil || len(m) != 1 || p.album.asked != 0 {
		t.Errorf("mounts %v, staged %d times: %v", m, p.album.asked, err)
	}
	p.pull("r/pause", p.image("r/pause", "", "2"))
}

func (a *album) Trim(image string, layers int) error {
	a.trimmed.Store(image, layers)
	return nil
}

func TestRemovedImageKeepsOnlySharedLayers(t *testing.T) {
	p := newPuller(t, nil)
	first := p.image("r/one", "", "base", "libraries", "one", "data")
	top := p.pull("r/one", first)
	_, err := p.Stat(t.Context(), top) // containerd waits for the image
	p.must(err)
	second := p.pull("r/two", p.image("r/two", "", "base", "libraries", "two"))
	p.must(p.Remove(t.Context(), top))
	p.must(p.Remove(t.Context(), chain(first, 2)))
	for _, when := range []string{"at once", "after a restart"} {
		one, _ := p.album.trimmed.LoadAndDelete("r/one@sha256:1")
		if two, _ := p.album.trimmed.Load("r/two@sha256:1"); one != 2 || two != nil {
			t.Errorf("%s, the images keep %v and %v layers", when, one, two)
		}
		p.must(p.end())
		p.open()
	}
	if got := p.names(p.Prepare(t.Context(), "ns/1/c", second)); got != "a b c" {
		t.Errorf("the second image has %q", got)
	}
}
