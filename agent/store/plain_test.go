package store

import (
	"bytes"
	"errors"
	"io"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

var fileTime = time.Unix(1700000000, 0)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// sealedBlob stores data, half of it before the blob is made plain, and returns the file that a program would read.
func sealedBlob(t *testing.T, s *Store, ref ztoc.BlobRef, data []byte) (*Blob, *os.File) {
	t.Helper()
	b, half := openBlob(t, s, ref), len(data)/2/BlockSize*BlockSize
	must(t, b.WriteAt(data[:half], 0), s.MakePlain(ref, false, fileTime))
	if _, err := s.OpenPlain(ref); !errors.Is(err, ErrAbsent) || b.Present() != int64(half) {
		t.Fatalf("incomplete, with %d bytes: %v", b.Present(), err)
	}
	must(t, b.WriteAt(data[half:], int64(half)))
	if _, err := s.OpenPlain(ref); !errors.Is(err, ErrUnchecked) {
		t.Fatalf("not verified: %v", err)
	}
	must(t, b.Verify(t.Context()))
	b.MarkUnmodified()
	f, err := s.OpenPlain(ref)
	must(t, err)
	t.Cleanup(func() { f.Close() })
	return b, f
}

func wantContent(t *testing.T, f *os.File, want []byte) {
	t.Helper()
	if got, err := io.ReadAll(io.NewSectionReader(f, 0, 1<<40)); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the file has %d bytes that differ from the %d of the blob: %v", len(got), len(want), err)
	}
}

func TestPlainBlobIsItsContent(t *testing.T) {
	data := content(1, 2<<20+777)
	for _, ref := range []ztoc.BlobRef{refOf(data), {Digest: ztoc.IdentityOf("file"), Size: int64(len(data))}} {
		s := openStore(t, t.TempDir(), Options{})
		reserved, err := s.Reserve([]ztoc.BlobRef{ref})
		must(t, err)
		b, f := sealedBlob(t, s, ref, data)
		wantContent(t, f, data)
		if present := s.Present(ref); present != ref.Size {
			t.Errorf("%d of %d bytes are present", present, ref.Size)
		}
		if st, _ := f.Stat(); !st.ModTime().Equal(fileTime) || st.Mode() != 0o644 {
			t.Errorf("time %v, mode %v", st.ModTime(), st.Mode())
		}
		u, err := s.Usage()
		if found, _ := s.Find(ref.Digest); err != nil || found != ref || u.Blobs != 1 || u.Files != 0 || u.Used > ref.Size*21/20 {
			t.Errorf("found %v, usage %+v: %v", found, u, err)
		}
		other := openStore(t, s.dir, Options{})
		second := openBlob(t, other, ref)
		must(t, second.Verify(t.Context()), second.Close(), b.Close())
		for _, want := range []int{1, 0} { // reserved, and then not
			_, err := s.GC(GCOptions{Target: 1})
			if u, _ := s.Usage(); err != nil || u.Blobs != want || u.Files != 0 {
				t.Errorf("after a collection: %+v, %v", u, err)
			}
			reserved.Release()
		}
		wantContent(t, f, data)
	}
}

func TestBlobOfAnotherProcessStaysAsItIs(t *testing.T) {
	data := content(1, 1<<20)
	ref, s := refOf(data), openStore(t, t.TempDir(), Options{})
	theirs, mine := openBlob(t, openStore(t, s.dir, Options{}), ref), openBlob(t, s, ref)
	must(t, theirs.WriteAt(data, 0), s.MakePlain(ref, false, fileTime), theirs.Verify(t.Context()))
	theirs.MarkUnmodified()
	if _, err := s.OpenPlain(ref); !errors.Is(err, ErrAbsent) {
		t.Errorf("made plain under another process: %v", err)
	}
	must(t, theirs.Close())
	if blob := (item{path: s.path(blobsDir, blobName(ref)), ref: ref}); !blob.isOpenBlob() {
		t.Error("the attempt has lost this process its lock")
	}
	must(t, s.MakePlain(ref, false, fileTime), mine.Verify(t.Context()))
	if _, err := s.OpenPlain(ref); !errors.Is(err, ErrUnchecked) {
		t.Errorf("after the other process has ended: %v", err)
	}
}

func TestSealedFileNeverChanges(t *testing.T) {
	data, part := content(1, 4<<20), ztoc.Range{Start: 1 << 20, End: 2 << 20}
	ref := refOf(data)
	for name, event := range map[string]func(*testing.T, *Store, *Blob){
		"a mistaken reader": func(t *testing.T, s *Store, b *Blob) {
			b.Drop(part)
			must(t, b.WriteAt(data, 0))
			if !b.Complete() || !b.Unmodified() {
				t.Error("it is no longer sealed")
			}
		},
		"a mistaken reader and a wrong source": func(t *testing.T, s *Store, b *Blob) {
			b.Drop(part)
			must(t, b.WriteAt(content(2, int(part.Len())), part.Start))
			if _, err := s.OpenPlain(ref); !errors.Is(err, ErrAbsent) || b.Present() != part.Len() {
				t.Errorf("%d bytes are present: %v", b.Present(), err)
			}
			b.Drop(part)
			must(t, b.WriteAt(data, 0), b.Verify(t.Context()))
		},
		"eviction": func(t *testing.T, s *Store, b *Blob) {
			_, err := s.GC(GCOptions{Target: 1})
			must(t, err, b.Verify(t.Context()))
		},
		"removal": func(t *testing.T, s *Store, b *Blob) {
			must(t, s.PutImage(Image{Key: "model", Blobs: []ztoc.BlobRef{ref}}))
			if freed, err := s.Remove("model"); err != nil || freed < ref.Size {
				t.Errorf("freed %d bytes: %v", freed, err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := openStore(t, t.TempDir(), Options{})
			b, f := sealedBlob(t, s, ref, data)
			event(t, s, b)
			wantContent(t, f, data)
		})
	}
}

func TestSealEnds(t *testing.T) {
	data := content(1, 1<<20)
	ref := refOf(data)
	for name, event := range map[string]func(t *testing.T, s *Store, data, table string){
		"reboot":          func(_ *testing.T, s *Store, _, _ string) { s.self.Boot = "next" },
		"overwritten":     func(t *testing.T, _ *Store, data, _ string) { must(t, os.WriteFile(data, content(2, 1<<20), 0)) },
		"truncated":       func(t *testing.T, _ *Store, data, _ string) { must(t, os.Truncate(data, 5)) },
		"extended":        func(t *testing.T, _ *Store, data, _ string) { must(t, os.Truncate(data, 2<<20)) },
		"table truncated": func(t *testing.T, _ *Store, _, table string) { must(t, os.Truncate(table, 0)) },
		"table removed":   func(t *testing.T, _ *Store, _, table string) { must(t, os.Remove(table)) },
	} {
		t.Run(name, func(t *testing.T) {
			s := openStore(t, t.TempDir(), Options{})
			b, _ := sealedBlob(t, s, ref, data)
			must(t, b.Close())
			event(t, s, s.path(plainDir, blobName(ref)), s.path(presenceDir, blobName(ref)))
			if f, err := s.OpenPlain(ref); err == nil {
				f.Close()
				t.Fatal("it is still sealed")
			}
			b = openBlob(t, s, ref)
			if b.Verify(t.Context()) != nil {
				b.Drop(b.whole())
				must(t, b.WriteAt(data, 0), b.Verify(t.Context()))
			}
			b.MarkUnmodified()
			f, err := s.OpenPlain(ref)
			must(t, err)
			defer f.Close()
			wantContent(t, f, data)
		})
	}
}

func TestLargeNodeWritesOneFileInParallel(t *testing.T) {
	s := openStore(t, t.TempDir(), Options{})
	s.mapsWrites = mapsWrites(s.fs, mappingCores)
	if !s.mapsWrites {
		t.Skip("needs ext4, XFS or tmpfs")
	}
	data := content(1, 40*3*BlockSize+5)
	b := openBlob(t, s, ztoc.BlobRef{Digest: ztoc.IdentityOf("file"), Size: int64(len(data))})
	b.file.writing.Lock() // for the whole test
	var wg sync.WaitGroup
	for off := 0; off < len(data); off += 3 * BlockSize {
		wg.Go(func() {
			if err := b.WriteAt(data[off:min(len(data), off+3*BlockSize)], int64(off)); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	got := make([]byte, len(data))
	if err := b.ReadAt(got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the content differs: %v", err)
	}
}
