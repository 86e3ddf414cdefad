package squash

import (
	"bytes"

	"github.com/klauspost/compress/zlib"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

const tableLevel = 7

// dataLevels returns the compression levels for an image. On programs and source code, level 4 gives 5 to 12 % more bytes
// than level 9, which mksquashfs uses, in about a tenth of the time. On very repetitive data it gives up to 60 % more, so
// an image whose layers have shrunk to less than a fifth gets a slower level.
func dataLevels(layers []tree.LayerRef) (blocks, fragments int) {
	var compressed, size int64
	for _, l := range layers {
		compressed, size = compressed+l.Blob.Size, size+l.Size
	}
	if compressed < size/5 {
		return 8, 8
	}
	return 4, 6
}

// A deflater compresses one block at a time.
type deflater struct {
	z   *zlib.Writer
	out bytes.Buffer
}

func newDeflater(level int) *deflater {
	z, _ := zlib.NewWriterLevel(nil, level) // the levels are valid
	return &deflater{z: z}
}

// shrink returns the compressed data if that is shorter, and otherwise data. The result is valid until the next call.
func (d *deflater) shrink(data []byte) []byte {
	d.out.Reset()
	d.z.Reset(&d.out)
	_, _ = d.z.Write(data) // to memory
	_ = d.z.Close()
	if d.out.Len() >= len(data) {
		return data
	}
	return d.out.Bytes()
}
