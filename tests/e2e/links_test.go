package e2e

import (
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

// TestDotDotAfterLink names scratch/data and scratch/layout through a link, beside which other files have the same names.
// Only APPTAINER_BIND differs, as it does with Apptainer.
func TestDotDotAfterLink(t *testing.T) {
	t.Parallel()
	h := newHost(t, 0)
	programs, err := toolboxLayer()
	noError(t, err)
	for _, dir := range []string{"", "scratch/"} {
		h.executable(dir+"data/name", dir+"data\n")
		noError(t, images.WriteImage(h.dir+"/"+dir+"layout", images.Image{
			Layers: []images.Blob{programs, images.Layer(images.File("name", dir+"layout\n"))},
		}))
	}
	h.program("sh", "-ec", `cd; mkdir scratch/run; ln -s scratch/run link
		"$0" run -b link/../data:/a -b "$HOME/link/../data:/b" -b missing/../data:/c oci:link/../layout cat /name /a/name /b/name /c/name
		cd link
		APPTAINER_BIND=../data:/a,../../link/../data:/b "$0" run --dialect apptainer "oci:$PWD/../layout" cat /name /a/name /b/name`, binary,
	).expect(t, "scratch/layout\nscratch/data\nscratch/data\ndata\nscratch/layout\nscratch/data\ndata\n")
}
