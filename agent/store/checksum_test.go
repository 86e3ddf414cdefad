package store

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

func TestDamagedBlockWithoutDigestIsAbsent(t *testing.T) {
	data := content(1, 3*BlockSize+100)
	b := openBlob(t, openStore(t, t.TempDir(), Options{}), ztoc.BlobRef{Digest: ztoc.IdentityOf("file"), Size: int64(len(data))})
	for _, off := range []int64{0, BlockSize + 7, int64(len(data)) - 1} {
		if err := b.WriteAt(data, 0); err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(data)-10)
		if err := b.ReadAt(got, 5); err != nil || !bytes.Equal(got, data[5:len(data)-5]) {
			t.Fatalf("intact: %v", err)
		}
		flipBit(t, b.file.s.path(blobsDir, b.file.name), off)
		if err := b.ReadAt(got[:1], off); !errors.Is(err, ErrAbsent) {
			t.Errorf("damaged at %d: %v", off, err)
		}
		block := ztoc.Range{Start: off, End: off + 1}.Widen(BlockSize, int64(len(data)))
		if missing := b.Missing(b.whole()); !slices.Equal(missing, []ztoc.Range{block}) {
			t.Errorf("damaged at %d: %v is missing", off, missing)
		}
	}
}
