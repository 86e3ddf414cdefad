package store

import (
	"errors"
	"io"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

func TestReservedBlobIsNotEvicted(t *testing.T) {
	dir, o := t.TempDir(), Options{Quota: 10 << 20}
	s, other := openStore(t, dir, o), openStore(t, dir, o)
	mine, theirs := content(1, 4<<20), content(2, 8<<20)
	r, err := s.Reserve([]ztoc.BlobRef{refOf(mine)})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Release()
	b := openBlob(t, s, refOf(mine))
	if err := b.WriteAt(mine, 0); err != nil {
		t.Fatal(err)
	}
	large := openBlob(t, other, refOf(theirs))
	if err := large.WriteAt(theirs, 0); err != nil || large.Complete() || !b.Complete() {
		t.Fatalf("%d bytes of the reserved blob and %d of the other are left: %v", b.Present(), large.Present(), err)
	}
	r.Release()
	b.Close()
	if err := large.WriteAt(theirs, 0); err != nil || !large.Complete() {
		t.Errorf("after the release: %v", err)
	}
}

func TestReserveCountsFullSizesOnce(t *testing.T) {
	dir, o := t.TempDir(), Options{Quota: 10 << 20}
	s, other := openStore(t, dir, o), openStore(t, dir, o)
	blob := func(name string, mib int64) ztoc.BlobRef {
		return ztoc.BlobRef{Digest: ztoc.DigestOf([]byte(name)), Size: mib << 20}
	}
	base := blob("base", 6)
	first, err := s.Reserve([]ztoc.BlobRef{base, base})
	if err != nil {
		t.Fatal(err)
	}
	defer first.Release()
	_, err = other.Reserve([]ztoc.BlobRef{blob("other", 5)})
	if full, ok := errors.AsType[*FullError](err); !ok || !errors.Is(err, ErrNoSpace) || full.Need>>20 != 5 || full.Taken>>20 != 6 {
		t.Fatalf("5 MiB beside 6 that have not arrived yet: %v", err)
	}
	second, err := other.Reserve([]ztoc.BlobRef{base, blob("top", 3)})
	if err != nil {
		t.Fatalf("an image on the same base: %v", err)
	}
	first.Release()
	if _, err := s.Reserve([]ztoc.BlobRef{blob("other", 5)}); !errors.Is(err, ErrNoSpace) {
		t.Errorf("the base is still reserved by the second image: %v", err)
	}
	second.Release()
	third, err := s.Reserve([]ztoc.BlobRef{blob("other", 5)})
	if err != nil {
		t.Errorf("after both were released: %v", err)
	}
	third.Release()
}

func TestReservedBlobCompletesInFullCache(t *testing.T) {
	s, data := openStore(t, t.TempDir(), Options{Quota: 10 << 20}), content(1, 8<<20)
	r, err := s.Reserve([]ztoc.BlobRef{refOf(data)})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Release()
	put(t, s, KindTable, "of-a-running-job", content(2, 4<<20))
	f, err := s.Get(KindTable, "of-a-running-job")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	b := openBlob(t, s, refOf(data))
	if err := b.WriteAt(data, 0); err != nil || !b.Complete() {
		t.Errorf("%d bytes were kept: %v", b.Present(), err)
	}
	if err := s.PutBytes(KindRef, "a", []byte("more")); !errors.Is(err, ErrNoSpace) {
		t.Errorf("a write beyond the quota that is not reserved: %v", err)
	}
}

func TestWarmFilesYieldToImages(t *testing.T) {
	s, data := openStore(t, t.TempDir(), Options{Quota: 10 << 20}), content(1, 8<<20)
	if err := s.PutBytes(KindWarm, "large", content(2, 5<<20)); !errors.Is(err, ErrNoSpace) {
		t.Errorf("a warm file of more than half the room: %v", err)
	}
	put(t, s, KindWarm, "in-use", content(2, 4<<20))
	f, err := s.Get(KindWarm, "in-use")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	r, err := s.Reserve([]ztoc.BlobRef{refOf(data)})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Release()
	if err := openBlob(t, s, refOf(data)).WriteAt(data, 0); err != nil {
		t.Fatal(err)
	}
	if st, _ := f.Stat(); st.Size() != 0 || s.scan().total > s.Quota() {
		t.Errorf("the warm file still has %d bytes, the cache %d", st.Size(), s.scan().total)
	}
}

func TestUnfinishedWarmFileYieldsToImages(t *testing.T) {
	s, data := openStore(t, t.TempDir(), Options{Quota: 10 << 20}), content(1, 8<<20)
	b := openBlob(t, s, refOf(data))
	err := s.Put(KindWarm, "starting", func(w io.Writer) error {
		w.Write(content(2, 4<<20))
		return b.WriteAt(data, 0)
	})
	if !errors.Is(err, ErrNoSpace) || s.Has(KindWarm, "starting") || !b.Complete() {
		t.Errorf("%d bytes of the blob were kept; the warm file: %v", b.Present(), err)
	}
}
