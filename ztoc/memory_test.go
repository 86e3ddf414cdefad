package ztoc

import (
	"archive/tar"
	"bytes"
	"fmt"
	"io"
	"runtime"
	"testing"
)

// Building takes the same memory for any size of layer, but for the table: so much of it that a
// layer of 20 GB (60 GB inflated) fits beside a job.
func TestBuildMemory(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long")
	}
	const pieces = 20
	piece := text(7, 16<<20)
	var head bytes.Buffer
	w := tar.NewWriter(&head)
	if err := w.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: "large", Mode: 0o644, Size: pieces * int64(len(piece))}); err != nil {
		t.Fatal(err)
	}
	layer := []io.Reader{bytes.NewReader(gz(t, head.Bytes()))}
	zipped := gz(t, piece)
	for range pieces {
		layer = append(layer, bytes.NewReader(zipped))
	}
	layer = append(layer, bytes.NewReader(gz(t, make([]byte, 1024))))
	piece = nil
	for cores, most := range map[int]int64{1: 32 << 20, 3: 96 << 20} { // agents inflate on three at most
		t.Run(fmt.Sprint(cores), func(t *testing.T) { buildMemory(t, layer, cores, most) })
	}
}

// buildMemory builds a layer's table and bounds the live heap, without the table.
func buildMemory(t *testing.T, layer []io.Reader, cores int, most int64) {
	for _, r := range layer {
		if _, err := r.(io.Seeker).Seek(0, io.SeekStart); err != nil {
			t.Fatal(err)
		}
	}
	runtime.GC()
	var before, now runtime.MemStats
	runtime.ReadMemStats(&before)
	var peak uint64
	step := int64(0)
	z, _, err := Build(io.MultiReader(layer...), BuildOptions{HashInflated: true, Cores: cores, Progress: func(blob, inflated int64) {
		if blob>>24 != step {
			step = blob >> 24
			runtime.GC()
			runtime.ReadMemStats(&now)
			peak = max(peak, now.HeapAlloc)
		}
	}})
	if err != nil {
		t.Fatal(err)
	}
	used, table := int64(peak)-int64(before.HeapAlloc), int64(len(z.rows)+len(z.windows)+len(z.toc.packed))
	t.Logf("%d MB inflated, %d spans: %d KiB of live heap at most, of which the table is %d KiB",
		z.InflatedSize/1e6, z.NumSpans(), used>>10, table>>10)
	if limit := most + 2*table; used > limit {
		t.Fatalf("live heap grew by %d bytes, more than %d", used, limit)
	}
}
