package store

import (
	"errors"
	"testing"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

func TestRefusedReservationNeverLocksItsBlobs(t *testing.T) {
	s, err := Open(t.TempDir(), Options{Quota: 20 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	old := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("old")), Size: 12 << 20}
	b, err := s.Blob(old)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(b.WriteAt(make([]byte, old.Size), 0), b.Close()); err != nil {
		t.Fatal(err)
	}
	admitted, err := s.Reserve([]ztoc.BlobRef{{Digest: ztoc.DigestOf([]byte("admitted")), Size: 18 << 20}})
	if err != nil {
		t.Fatal(err)
	}
	defer admitted.Release()
	done := make(chan struct{})
	go func() {
		defer close(done)
		for range 200 {
			if _, err := s.Reserve([]ztoc.BlobRef{old}); !errors.Is(err, ErrNoSpace) {
				t.Error(err)
			}
		}
	}()
	it, _ := s.blobItem(old)
	var wasLocked bool
	for !await.Closed(done) {
		wasLocked = wasLocked || it.test(isReserved)
	}
	if wasLocked {
		t.Error("the admitted job could not have evicted the blob")
	}
}
