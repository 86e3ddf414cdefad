package main

import (
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// exposesDirectory reports whether a squashfs of img would give other users more than its source directory does. Modes do
// not bind the reader of such a file.
func exposesDirectory(img *image.Image) bool {
	return img.Resolved.IsDirectory() && !treeIsPublic(img.Table())
}

func treeIsPublic(t *tree.Table) bool {
	for row := range tree.Row(t.Len()) {
		mode := t.Mode(row, tree.Presentation{})
		if t.IsDir(row) && mode&0o055 != 0o055 || t.IsReg(row) && mode&0o044 != 0o044 {
			return false
		}
	}
	return true
}
