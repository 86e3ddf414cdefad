package study

import (
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
)

// The startup working set of a generated image is an eighth of each layer, about the share that 'import torch' reads. Like the
// modules of a package, its files lie next to each other.
const (
	packageFiles = 32
	readEvery    = 8 // packages
)

// Program stands in for an application's start. It reads the startup working set of the generated image at root, one file after
// another, and then writes its first output.
func Program(w io.Writer, root string) error {
	image, sum, files := os.DirFS(root), crc32.NewIEEE(), 0
	layers, err := fs.ReadDir(image, "opt")
	if err != nil {
		return fmt.Errorf("%s is not an image of a study: %w", root, err)
	}
	for _, layer := range layers {
		all, err := fs.Glob(image, "opt/"+layer.Name()+"/*/*")
		if err != nil {
			return err
		}
		for n := range (len(all) + readEvery - 1) / readEvery {
			i := n/packageFiles*packageFiles*readEvery + n%packageFiles
			data, err := fs.ReadFile(image, studyFileName(layer.Name(), i))
			if err != nil {
				return err
			}
			sum.Write(data)
			files++
		}
	}
	_, err = fmt.Fprintf(w, "read %d files: %x\n", files, sum.Sum(nil))
	return err
}
