package snapshotter_test

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/opencontainers/go-digest"

	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/tests/images"
)

// unpacks adds an image that cannot be mounted.
func (p *puller) unpacks(ref string, layers ...[]images.Entry) snapshotter.Staged {
	var s snapshotter.Staged
	p.album.lame, p.album.layers = snapshotter.ErrNoMount, nil
	for _, l := range layers {
		archive := images.Tar(l...)
		id := digest.FromBytes(archive).String()
		s.DiffIDs = append(s.DiffIDs, id)
		p.album.layers = append(p.album.layers, snapshotter.Layer{DiffID: id, Open: func() io.Reader { return bytes.NewReader(images.Gzip(archive)) }})
	}
	p.album.add(ref, s)
	return s
}

// TestUnpack has an image that cannot be mounted unpacked, where each layer sees what lies below it.
func TestUnpack(t *testing.T) {
	p := newPuller(t, nil)
	s := p.unpacks("r/i",
		[]images.Entry{images.Dir("own").With(0o710, 7, 8), images.File("own/a", "a"), images.File("gone", ""), images.Dir("opaque"), images.File("opaque/old", "")},
		[]images.Entry{images.File("own/b", "b"), images.File(".wh.gone", ""), images.File("opaque/.wh..wh..opq", ""), images.File("opaque/new", "")},
		[]images.Entry{images.Dir("."), images.File("own/a", "A")},
	)
	top := p.pull("r/i", s)
	i, err := p.Stat(t.Context(), top)
	if p.must(err); i.Labels["muster/mode"] != "unpacked" || i.Labels["muster/reason"] != snapshotter.ErrNoMount.Error() {
		t.Errorf("%v", i.Labels)
	}
	if got := p.names(p.View(t.Context(), "ns/1/v", top)); got != "opaque own" {
		t.Errorf("it has %q", got)
	}
	m, err := p.Prepare(t.Context(), "ns/2/c", top)
	p.must(err)
	dir := t.TempDir()
	p.must(mount.All(m, dir))
	defer mount.UnmountAll(dir, 0)
	for _, name := range []string{"own/b", "opaque/new"} {
		if _, err := os.Lstat(filepath.Join(dir, name)); err != nil {
			t.Error(err)
		}
	}
	if _, err := os.Lstat(filepath.Join(dir, "opaque/old")); err == nil {
		t.Error("an opaque directory shows what it hides")
	}
	st, err := os.Lstat(filepath.Join(dir, "own"))
	if p.must(err); st.Mode().Perm() != 0o710 {
		t.Errorf("a directory that a layer only has something in has mode %v", st.Mode())
	}
	if b, err := os.ReadFile(filepath.Join(dir, "own/a")); string(b) != "A" {
		t.Errorf("%q, %v", b, err)
	}
	if left, _ := filepath.Glob(filepath.Join(p.o.Dir, "unpack-*")); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
	if left, _ := filepath.Glob(filepath.Join(p.o.Dir, "snapshots", "*")); len(left) != len(s.DiffIDs)+2 { // with the view and the container
		t.Errorf("directories: %v", left)
	}
	if l := p.album.Staged(); len(l) > 0 {
		t.Errorf("still staged: %v", l)
	}
}

// TestUnpackWrong fails the pull of an image whose layer is not what it should be.
func TestUnpackWrong(t *testing.T) {
	p := newPuller(t, nil)
	s := p.unpacks("r/i", []images.Entry{images.File("a", "a")})
	p.album.layers[0].Open = func() io.Reader { return strings.NewReader(string(images.Tar(images.File("b", "b")))) }
	if i, err := p.Stat(t.Context(), p.pull("r/i", s)); err == nil || !strings.Contains(err.Error(), s.DiffIDs[0]) {
		t.Errorf("a wrong layer is there: %v, %v", i, err)
	}
}

// containerd's library decompresses with igzip or unpigz, which tests/setup installs.
func TestUnpackReportsWhyALayerIsTruncated(t *testing.T) {
	p := newPuller(t, nil)
	s := p.unpacks("r/i", []images.Entry{images.File("a", "a")})
	whole := p.album.layers[0].Open
	p.album.layers[0].Open = func() io.Reader {
		return io.MultiReader(io.LimitReader(whole(), 30), iotest.ErrReader(snapshotter.ErrUnavailable))
	}
	if _, err := p.Stat(t.Context(), p.pull("r/i", s)); err == nil || !strings.Contains(err.Error(), snapshotter.ErrUnavailable.Error()) {
		t.Errorf("got %v", err)
	}
}
