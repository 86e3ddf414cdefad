package study

import (
	"compress/gzip"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/synthetic"
)

// Content compresses as programs do, is the same each time, and has the size that was asked for.
func TestStudyLayer(t *testing.T) {
	img := &testImage{Bytes: 2_000_000, Layers: 1}
	var ref string
	for range 2 {
		f, err := os.Create(filepath.Join(t.TempDir(), "layer"))
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		l := synthetic.NewLayer(f, gzip.BestSpeed)
		fillStudyLayer(l, studySeed(img, 0), img.Bytes)
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		if ref != "" && ref != string(l.Packed.Digest()) {
			t.Error("another layer of the same parameters")
		}
		ref = string(l.Packed.Digest())
		if got := float64(l.Unpacked.Size) / float64(l.Packed.Size); got < 1.7 || got > 4 || l.Packed.Size < img.Bytes || l.Packed.Size > img.Bytes*5/4 {
			t.Errorf("%d bytes, which inflate to %.2f times as many", l.Packed.Size, got)
		}
		if _, err := f.Seek(0, io.SeekStart); err != nil {
			t.Fatal(err)
		}
		z, err := gzip.NewReader(f)
		if err != nil {
			t.Fatal(err)
		}
		if n, err := io.Copy(io.Discard, z); err != nil || n != l.Unpacked.Size {
			t.Errorf("inflates to %d bytes, %v", n, err)
		}
	}
	other := *img
	other.only = "x"
	if studySeed(img, 0) == studySeed(&other, 0) || studySeed(img, 0) == studySeed(img, 1) {
		t.Error("layers that should differ are the same")
	}
}
