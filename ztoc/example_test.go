package ztoc_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"testing/fstest"

	"github.com/muster-hpc/muster/ztoc"
)

// This indexes a gzip layer, and then reads one file by decompressing only the spans that contain it.
func ExampleBuild() {
	var layer bytes.Buffer
	compressed := gzip.NewWriter(&layer)
	archive := tar.NewWriter(compressed)
	files := fstest.MapFS{"data": {Data: make([]byte, 1<<20)}, "motd": {Data: []byte("welcome\n")}}
	if err := errors.Join(archive.AddFS(files), archive.Close(), compressed.Close()); err != nil {
		log.Fatal(err)
	}

	index, _, err := ztoc.Build(bytes.NewReader(layer.Bytes()), ztoc.BuildOptions{})
	if err != nil {
		log.Fatal(err)
	}
	entries, err := index.Entries()
	if err != nil {
		log.Fatal(err)
	}
	for _, e := range entries {
		fmt.Println(e.Name, e.Size)
	}

	motd := entries[1]
	first, end := index.SpansOf(ztoc.Range{Start: motd.Offset, End: motd.Offset + motd.Size})
	spans := index.Reader(context.Background(), bytes.NewReader(layer.Bytes()), first, end)
	if _, err := io.CopyN(io.Discard, spans, motd.Offset-index.Span(first).Out.Start); err != nil {
		log.Fatal(err)
	}
	if _, err := io.CopyN(os.Stdout, spans, motd.Size); err != nil {
		log.Fatal(err)
	}
	// Output:
	// data 1048576
	// motd 8
	// welcome
}
