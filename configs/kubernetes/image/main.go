// Command image makes the image for the chart: the program and nothing else, as an OCI layout. "make image" calls it.
package main

import (
	"archive/tar"
	"fmt"
	"os"
	"runtime"

	"github.com/muster-hpc/muster/tests/images"
)

func main() {
	if err := build(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "image:", err)
		os.Exit(1)
	}
}

func build(args []string) error {
	if len(args) != 2 {
		return fmt.Errorf("usage: image PROGRAM DIR")
	}
	program, err := os.ReadFile(args[0])
	if err != nil {
		return err
	}
	if err := os.RemoveAll(args[1]); err != nil {
		return err
	}
	return images.WriteImage(args[1], images.Image{
		Layers: []images.Blob{images.Layer(
			images.Dir("usr"), images.Dir("usr/bin"),
			images.Entry{Header: tar.Header{Typeflag: tar.TypeReg, Name: "usr/bin/muster", Mode: 0o755, ModTime: images.Epoch}, Body: program},
		)},
		Platform: images.Platform{OS: "linux", Architecture: runtime.GOARCH},
		Config:   images.RunConfig{Env: []string{images.PathEnv}, Entrypoint: []string{"/usr/bin/muster"}},
	})
}
