package store

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

func TestAgentLeavesAQuarterOfASharedDisk(t *testing.T) {
	for name, tt := range map[string]struct {
		other                           int64 // MiB of 100, beside 30 in the store
		isDedicated, hasQuota, isPinned bool
		wantKept                        int64
	}{
		"there is room":            {other: 40, wantKept: 30},
		"the disk is short":        {other: 60, wantKept: 10},
		"the quarter is lost":      {other: 200, wantKept: 30},
		"the disk is dedicated":    {other: 60, isDedicated: true, wantKept: 30},
		"the quota is configured":  {other: 60, hasQuota: true, wantKept: 30},
		"an administrator pins it": {other: 60, isPinned: true, wantKept: 30},
	} {
		t.Run(name, func(t *testing.T) {
			size := int64(100)
			if tt.other > size { // a fifth of the disk is left for the store
				size = tt.other * 5 / 4
			}
			s := shortDisk(t, fmt.Sprint(size, "m"))
			s.sharesDisk, s.followsDisk = false, !tt.hasQuota
			if !tt.isDedicated {
				s.sharedDirs = []string{filepath.Dir(s.dir)}
			}
			must(t, os.WriteFile(s.dir+"/../other", make([]byte, tt.other<<20), 0o600))
			var layers []ztoc.BlobRef
			for i := range 6 {
				ref := ztoc.BlobRef{Digest: ztoc.DigestOf(fmt.Append(nil, i)), Size: 5 << 20}
				b := openBlob(t, s, ref)
				must(t, errors.Join(b.WriteAt(make([]byte, ref.Size), 0), b.Close()))
				must(t, os.Chtimes(s.path(blobsDir, blobName(ref)), time.Time{}, time.Unix(int64(1e9+i), 0)))
				if tt.isPinned {
					must(t, s.Pin(fmt.Sprint("pin", i), []ztoc.Digest{ref.Digest}))
				}
				layers = append(layers, ref)
			}
			if s.Excess() > 0 {
				s.LeaveRoomForUsers()
			}
			var kept int64
			for _, ref := range layers {
				kept += s.Present(ref)
			}
			if newest := s.Present(layers[5]); kept != tt.wantKept<<20 || newest == 0 {
				t.Errorf("%d bytes stay, %d of the newest layer; %d are free", kept, newest, freeBytes(t, s))
			}
		})
	}
}

func TestAgentLimit(t *testing.T) {
	const size int64 = 100e9
	for room := size * 26 / 100; room <= size; room += size / 200 {
		limit := agentLimit(size, room, room/2)
		if room-limit < size/4 || limit < 400e6 || limit > room/2 {
			t.Errorf("of %d bytes, the agent keeps %d", room, limit)
		}
	}
}

func TestPinnedImageStaysOnAShortDisk(t *testing.T) {
	s := shortDisk(t, "20m")
	base, top := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("base")), Size: 15 << 20}, ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("top")), Size: 1 << 20}
	reserveForTest(t, s, base, top)
	pinned, other := Image{Blobs: []ztoc.BlobRef{base}}, Image{Blobs: []ztoc.BlobRef{base, top}}
	before := s.LeaveRoomFor(pinned)
	must(t, s.Pin("pin", []ztoc.Digest{base.Digest}))
	if after, shares := s.LeaveRoomFor(pinned), s.LeaveRoomFor(other); before || !after || shares {
		t.Errorf("it stays: %v without a pin, %v with one; an image with a further layer: %v", before, after, shares)
	}
}

func TestOptionalBlobLeavesTheLastSpaceOfASharedDisk(t *testing.T) {
	for _, isOptional := range []bool{false, true} {
		s := shortDisk(t, "64m")
		s.sharesDisk, s.followsDisk, s.sharedDirs = false, true, []string{filepath.Dir(s.dir)}
		ref := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 100 << 20}
		s.quota.Store(2 * ref.Size)
		r, err := s.Reserve([]ztoc.BlobRef{ref})
		must(t, err)
		defer r.Release()
		b := openBlob(t, s, ref)
		s.SetOptional([]ztoc.BlobRef{ref}, isOptional)
		for off := int64(0); err == nil; off += ztoc.PieceSize {
			err = b.WriteAt(make([]byte, ztoc.PieceSize), off)
		}
		if free := freeBytes(t, s); !errors.Is(err, ErrNoSpace) || (free >= 1<<20) != isOptional {
			t.Errorf("optional: %v; %d bytes are free after %v", isOptional, free, err)
		}
		if isOptional {
			small := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("small")), Size: 5}
			must(t, openBlob(t, s, small).WriteAt([]byte("small"), 0))
		}
	}
}

func TestHeldSpaceServesOnlyItsDownload(t *testing.T) {
	s := shortDisk(t, "128m")
	disk := filepath.Dir(s.dir)
	s.sharesDisk, s.fs.Type, s.sharedDirs = false, "ext4", []string{disk}
	s.quota.Store(1 << 30)
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 48 << 20}
	b := openBlob(t, s, ref)
	cancelFirstJob, release := s.HoldSpace([]ztoc.BlobRef{ref}), s.HoldSpace([]ztoc.BlobRef{ref})
	cancelFirstJob()
	must(t, s.CheckDisk([]ztoc.BlobRef{{Digest: ref.Digest, Size: 70 << 20}}, ref))
	if os.WriteFile(disk+"/other", make([]byte, 100<<20), 0o600) == nil {
		t.Error("another program has taken the download's space")
	}
	for off := int64(0); off < ref.Size/2; off += ztoc.PieceSize {
		must(t, b.WriteAt(make([]byte, ztoc.PieceSize), off))
	}
	release()
	if free := freeBytes(t, s); free < 23<<20 || s.held.Load() != 0 {
		t.Errorf("after half of the download, %d bytes are free and %d held", free, s.held.Load())
	}
}
