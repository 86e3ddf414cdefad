package study

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"

	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/synthetic"
)

// A testImage is one image of a study. What it has been made of is set by makeImage.
type testImage struct {
	Bytes  int64 // compressed, of all layers, about
	Layers int
	ref    string
	only   string // of images that are made for one run: which

	size     int64 // of all layers
	unpacked int64
	indexed  bool
}

// makeImage makes an image and pushes it. The same parameters give the same bytes, so that what a registry has already is not sent again.
func (s *Study) makeImage(ctx context.Context, img *testImage) error {
	if img.size > 0 {
		return nil
	}
	repo, err := s.Open(img.ref)
	if err != nil {
		return err
	}
	img.size, img.unpacked, err = synthetic.Push(ctx, repo, oci.ImageConfig{}, img.Layers, func(i int, l *synthetic.Layer) {
		fillStudyLayer(l, studySeed(img, i), img.Bytes/int64(img.Layers))
	})
	return err
}

// makeIndex prepares an image as its publisher would: it runs the program once, and pushes the index with that startup profile.
func (s *Study) makeIndex(ctx context.Context, img *testImage) error {
	if img.indexed {
		return nil
	}
	indexing := localStrategies[lazyStrategy]
	indexing.after = [][]string{coldMuster("index", "push", "{image}")}
	_, err := s.runHere(ctx, indexing, img.ref)
	if err != nil && ctx.Err() == nil { // a login node may have no FUSE
		slog.Warn("the study's image gets an index without a startup profile", "cause", err)
		_, err = s.runHere(ctx, strategy{steps: indexing.after}, img.ref)
	}
	img.indexed = err == nil
	return err
}

// fresh is an image like img that no host has: agents keep what they have brought.
func (img *testImage) fresh(only string) *testImage {
	return &testImage{Bytes: img.Bytes, Layers: img.Layers, ref: img.ref + "-" + only, only: only}
}

// studySeed tells the layers of images apart.
func studySeed(img *testImage, layer int) [32]byte {
	return sha256.Sum256(fmt.Appendf(nil, "muster study %d %d %d %s", img.Bytes, img.Layers, layer, img.only))
}

// Files of a layer: sizes as programs and their libraries have them, and pages that compress to about two fifths, as those do: two
// fifths are text of few words, two fifths tables of small numbers, one fifth noise.
const (
	studyFileLeast = 2 << 10
	studyFileMost  = 256 << 10
	studyChunk     = 1 << 10
)

// fillStudyLayer adds files until the layer has about so many compressed bytes.
func fillStudyLayer(l *synthetic.Layer, seed [32]byte, bytes int64) {
	random := rand.New(rand.NewChaCha8(seed))
	for i, ok := 0, true; ok && l.Packed.Size < bytes; i++ {
		left := (bytes - l.Packed.Size) * 2 // about what it takes uncompressed
		size := min(studyFileLeast<<random.IntN(8), studyFileMost, int(max(left, studyChunk)))
		ok = l.Add(studyFileName(fmt.Sprintf("%x", seed[:4]), i), 0o644, studyContent(random, size))
	}
}

func studyFileName(layer string, i int) string {
	return fmt.Sprintf("opt/%s/%d/file%d", layer, i/100, i)
}

var studyWords = []string{"the ", "import ", "return ", "node", "float64 ", "lib/", "self.", "index", "\n    ", "result = ", "value", "error: ", "(x, y)", "0x00", "if not ", "module\n"}

// studyContent is size bytes of files as programs have them.
func studyContent(r *rand.Rand, size int) []byte {
	b := make([]byte, 0, size+studyChunk)
	for len(b) < size {
		end := len(b) + studyChunk
		switch r.IntN(5) {
		case 0, 1:
			for len(b) < end {
				b = append(b, studyWords[r.IntN(len(studyWords))]...)
			}
		case 2, 3:
			for len(b) < end {
				b = binary.LittleEndian.AppendUint32(b, uint32(r.ExpFloat64()*300))
			}
		default:
			for len(b) < end {
				b = binary.LittleEndian.AppendUint64(b, r.Uint64())
			}
		}
	}
	return b[:size]
}
