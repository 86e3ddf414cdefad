package store

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

func TestUnlinkedLayerIsSharedUntilItsLastJobEnds(t *testing.T) {
	dir := t.TempDir() + "/" + strings.Repeat("s", 120)
	open := func(quota int64) *Store {
		s := openStore(t, dir, Options{Quota: quota})
		s.sharesDisk = true
		return s
	}
	first := open(1 << 30)
	layers := addImage(t, first, "image", 1).Blobs
	reserve := func(s *Store) *Reservation {
		r, err := s.Reserve(layers)
		if err != nil || s.Present(layers[0]) != layers[0].Size {
			t.Fatalf("%d bytes are present: %v", s.Present(layers[0]), err)
		}
		return r
	}
	running, reserved := first, reserve(first)
	first.UnlinkExcess(layers)
	sibling := open(1 << 30)
	must(t, sibling.unlinkReserved(layers))
	sibling.Close()
	first.UnlinkExcess(layers)
	for range 3 {
		next := open(4096) // no room for a copy
		if found, _ := next.Find(layers[0].Digest); found != layers[0] {
			t.Errorf("found %v", found)
		}
		nextReserved := reserve(next)
		reserved.Release()
		running.Close()
		running, reserved = next, nextReserved
		if linked, _ := os.ReadDir(dir + "/blobs"); len(linked) > 0 {
			t.Fatalf("SIGKILL would leave %v", linked)
		}
	}
	reserved.Release()
	running.Close()
	if left, _ := os.ReadDir(dir + "/tmp"); len(left) > 0 || open(1<<30).Present(layers[0]) > 0 {
		t.Errorf("the layer or a socket has stayed: %v", left)
	}
}

// shortDisk returns a user's store on a file system of its own.
func shortDisk(t *testing.T, size string) *Store {
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
	s := openStore(t, dir+"/s", Options{})
	s.sharesDisk = true
	return s
}

func TestDefaultQuotaGrowsForAJob(t *testing.T) {
	s := shortDisk(t, "400m")
	s.sharesDisk, s.followsDisk = false, true
	must(t, os.WriteFile(s.dir+"/../users", make([]byte, 240<<20), 0o600))
	s.quota.Store(80 << 20) // half of the free space
	for _, row := range []struct {
		size int64
		fits bool
	}{{170 << 20, false}, {90 << 20, true}} {
		s.GrowFor(row.size, 0)
		if fits := s.Quota() >= row.size; fits != row.fits {
			t.Errorf("%+v: with 160 MiB free, the quota is %d", row, s.Quota())
		}
	}
	if s.GrowAsOnEmptyDisk(210<<20, 0) || !s.GrowAsOnEmptyDisk(170<<20, 0) || s.Quota() < 170<<20 {
		t.Errorf("after lazy starts of over and under half the disk, the quota is %d", s.Quota())
	}
}

func TestDiskShortageCountsWhatIsReservedButNotDownloaded(t *testing.T) {
	s := shortDisk(t, "400m")
	s.sharesDisk, s.followsDisk = false, true
	must(t, os.WriteFile(s.dir+"/../users", make([]byte, 240<<20), 0o600))
	s.quota.Store(150 << 20)
	running, err := s.Reserve([]ztoc.BlobRef{{Digest: ztoc.DigestOf([]byte("a")), Size: 135 << 20}})
	must(t, err)
	defer running.Release()
	if short, _ := s.DiskShortage([]ztoc.BlobRef{{Digest: ztoc.DigestOf([]byte("b")), Size: 30 << 20}}); short < 5<<20 {
		t.Errorf("30 MiB beside 135, with 160 free: %d bytes short", short)
	}
}

func TestNoDiskShortageForWhatTheQuotaRefuses(t *testing.T) {
	s := shortDisk(t, "400m")
	s.sharesDisk, s.followsDisk = false, true
	must(t, os.WriteFile(s.dir+"/../users", make([]byte, 200<<20), 0o600))
	s.quota.Store(200 << 20)
	layer := func(mib int64) []ztoc.BlobRef {
		return []ztoc.BlobRef{{Digest: ztoc.DigestOf([]byte{byte(mib)}), Size: mib << 20}}
	}
	running, err := s.Reserve(layer(120))
	must(t, err)
	defer running.Release()
	for mib, isShort := range map[int64]bool{10: false, 70: true, 120: false, 130: false} { // 120 is the running job's
		if short, _ := s.DiskShortage(layer(mib)); short > 0 != isShort {
			t.Errorf("%d MiB beside 120, with 200 free: %d bytes short", mib, short)
		}
	}
	s.quota.Store(130 << 20)
	if short, _ := s.DiskShortage(layer(36)); short > 0 || !s.GrowFor(36<<20, 121<<20-1<<19) {
		t.Errorf("%d bytes short, and the quota stays at %d", short, s.Quota())
	}
}

func TestRunningJobLeavesRoomOnAShortDisk(t *testing.T) {
	for _, row := range []struct {
		isExpendable bool
		free         int64 // MiB, at least
	}{{false, 2}, {true, 24}} {
		s := shortDisk(t, "100m")
		s.quota.Store(90 << 20)
		layers := []ztoc.BlobRef{{Digest: ztoc.DigestOf(nil), Size: 80 << 20}}
		r := s.ReserveUnlinked("localhost:5000/app:1", layers)
		defer r.Release()
		s.SetExpendable(layers, row.isExpendable)
		must(t, os.WriteFile(s.dir+"/../other", make([]byte, 40<<20), 0o600))
		b, err := s.Blob(layers[0])
		must(t, err)
		defer b.Close()
		for off := int64(0); off < layers[0].Size && err == nil; off += 1 << 20 {
			err = b.WriteAt(content(1, 1<<20), off)
		}
		if _, free := s.diskSpace(); free < row.free<<20 || (err == nil) != row.isExpendable {
			t.Errorf("%+v: %d bytes are free after %v", row, free, err)
		}
	}
}

func TestDownloadOnAShortDisk(t *testing.T) {
	s := shortDisk(t, "20m")
	layer := func(size int64) []ztoc.BlobRef { return []ztoc.BlobRef{{Digest: ztoc.DigestOf(nil), Size: size}} }
	r := s.ReserveUnlinked("localhost:5000/app:1", layer(16<<20))
	defer r.Release()
	if linked, _ := os.ReadDir(s.dir + "/blobs"); r == nil || len(linked) > 0 {
		t.Errorf("reserved: %v; SIGKILL would leave %v", r != nil, linked)
	}
	if _, err := s.Reserve(layer(30 << 20)); !errors.Is(err, ErrNoSpace) {
		t.Errorf("more than the disk has: %v", err)
	}
}

func TestUnlinkedCopies(t *testing.T) {
	s := openStore(t, t.TempDir()+"/s", Options{Quota: 100 << 20})
	s.sharesDisk = true
	base := addImage(t, s, "other", 1).Blobs[0]
	im := Image{Key: Key("copy"), Blobs: []ztoc.BlobRef{base, {Digest: ztoc.IdentityOf("first"), Size: 60 << 20}}}
	r, err := s.Reserve(im.Blobs)
	if err := errors.Join(err, s.PutImage(im)); err != nil {
		t.Fatal(err)
	}
	defer r.Release()
	s.UnlinkCopies(im.Key)
	if linked, _ := os.ReadDir(s.dir + "/blobs"); len(linked) != 1 || linked[0].Name() != blobName(base) {
		t.Errorf("only the other image's layer must stay: %v", linked)
	}
	if _, err := s.Reserve([]ztoc.BlobRef{{Digest: ztoc.IdentityOf("second"), Size: 60 << 20}}); !errors.Is(err, ErrNoSpace) {
		t.Errorf("the unlinked blob's room is promised twice: %v", err)
	}
	if expiry := s.expiryOf(nil); !expiry.IsZero() {
		t.Errorf("records about the unlinked blob expire before %v", expiry)
	}
}

func TestDecompressedFilesGoWithUnlinkedLayers(t *testing.T) {
	dir := t.TempDir() + "/s"
	open := func() *Store {
		s := openStore(t, dir, Options{Quota: 100 << 20})
		s.sharesDisk = true
		return s
	}
	job := open()
	base, own := addImage(t, job, "other", 1).Blobs[0], addImage(t, job, "copy", 2)
	own.Blobs, own.Files = append(own.Blobs, base), []File{{KindWarm, "start"}}
	ownCopy, baseCopy := BackingKey(own.Blobs[0].Digest, "file"), BackingKey(base.Digest, "file")
	put(t, job, KindWarm, "start", content(1, 5000))
	put(t, job, KindBacking, ownCopy, content(2, 5000))
	put(t, job, KindBacking, baseCopy, content(3, 5000))
	r, err := job.Reserve(own.Blobs)
	must(t, errors.Join(err, job.PutImage(own)))
	job.UnlinkCopies(own.Key)
	r.Release()
	job.Close()
	next := open()
	next.forgetUnlinked()
	if next.Has(KindWarm, "start") || next.Has(KindBacking, ownCopy) || !next.Has(KindBacking, baseCopy) {
		t.Errorf("only the other image's copy must stay: %+v", next.scan().items)
	}
}

func TestUnreservedDataOnAShortDisk(t *testing.T) {
	s := shortDisk(t, "100m")
	if err := os.WriteFile(s.dir+"/../other", make([]byte, 58<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	ref := ztoc.BlobRef{Digest: ztoc.IdentityOf("model"), Size: 90 << 20} // more than the quota
	b, err := s.Blob(ref)
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	s.Trim([]ztoc.BlobRef{ref})
	for piece, at := make([]byte, 1<<20), int64(0); at < ref.Size; at += 1 << 20 {
		var disk unix.Statfs_t
		if err := errors.Join(b.WriteAt(piece, at), b.ReadAt(piece, at), unix.Statfs(s.dir, &disk)); err != nil || disk.Bavail < disk.Blocks/4 {
			t.Fatalf("after %d bytes, %d of %d blocks are free: %v", at, disk.Bavail, disk.Blocks, err)
		}
		if b.Present() < min(at, 7<<20) {
			t.Fatalf("after %d bytes, only %d are cached", at, b.Present())
		}
	}
	if err := s.PutBytes(KindWarm, Key("warm"), make([]byte, 20<<20)); !errors.Is(err, ErrNoSpace) {
		t.Errorf("a copy that cannot stay: %v", err)
	}
}

func TestFilesThatAJobReadsAreUnlinkedOnAShortDisk(t *testing.T) {
	s := shortDisk(t, "100m")
	read, unread := ztoc.BlobRef{Digest: ztoc.IdentityOf("read"), Size: 30 << 20}, ztoc.BlobRef{Digest: ztoc.IdentityOf("unread"), Size: 1 << 30}
	b, err := s.Blob(read)
	if err := errors.Join(err, os.WriteFile(s.dir+"/../other", make([]byte, 58<<20), 0o600)); err != nil {
		t.Fatal(err)
	}
	s.Trim([]ztoc.BlobRef{unread, read})
	err = errors.Join(b.WriteAt(make([]byte, read.Size), 0), b.Close())
	if linked, _ := os.ReadDir(s.dir + "/blobs"); err != nil || len(linked) > 0 || s.Present(read) != read.Size {
		t.Errorf("%d bytes are cached, and SIGKILL would leave %v: %v", s.Present(read), linked, err)
	}
}

// userStore opens dir as the store of a user without a configured quota.
func userStore(t *testing.T, dir string, quota int64) *Store {
	s := openStore(t, dir, Options{Quota: quota})
	s.sharesDisk = true
	return s
}

func reserveForTest(t *testing.T, s *Store, layers ...ztoc.BlobRef) *Reservation {
	t.Helper()
	r, err := s.Reserve(layers)
	must(t, err)
	t.Cleanup(r.Release)
	return r
}

func TestOnlyDownloadsAreAllocated(t *testing.T) {
	s := shortDisk(t, "100m")
	layer := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 15 << 20}
	must(t, os.WriteFile(s.dir+"/../other", make([]byte, 62<<20), 0o600))
	reserveForTest(t, s, layer)
	s.Trim([]ztoc.BlobRef{layer})
	if it, isUnlinked := s.unlinkedItem(layer); !isUnlinked || !it.unlinked || it.alloc > 1<<20 {
		t.Errorf("a layer that nobody downloads: %+v", it)
	}
	s.AllocateUnlinked(layer)
	if it, _ := s.unlinkedItem(layer); it.alloc < layer.Size {
		t.Errorf("a download has %d bytes", it.alloc)
	}
}

func TestUnlinkedDataNeedsNoSecondRoom(t *testing.T) {
	first := userStore(t, t.TempDir()+"/s", 1<<30)
	layers := addImage(t, first, "image", 1).Blobs
	r := reserveForTest(t, first, layers...)
	must(t, first.unlinkReserved(layers))
	r.Release() // as for the original of a derived blob
	reserveForTest(t, userStore(t, first.dir, 4096), layers...)
}

func TestRecordsGoWithUnlinkedLayers(t *testing.T) {
	for name, notice := range map[string]func(job, next *Store){
		"the job ends":     func(job, _ *Store) { job.Close() },
		"another starts":   func(job, next *Store) { job.unlinked.close(); next.LeaveRoomFor(Image{}) },
		"another looks up": func(job, next *Store) { job.unlinked.close(); next.HasImage("localhost:5000/app:gone") },
	} {
		job := userStore(t, t.TempDir()+"/s", 1<<30)
		next := userStore(t, job.dir, 1<<30)
		addImage(t, job, "stays", 1)
		im := addImage(t, job, "gone", 1, 2)
		r := reserveForTest(t, job, im.Blobs...)
		job.UnlinkCopies(im.Key)
		if !next.HasImage(im.Reference) {
			t.Errorf("%s: forgotten while its job runs", name)
		}
		r.Release()
		notice(job, next)
		if next.isRecorded("gone") || !next.isRecorded("stays") {
			t.Errorf("%s: gone is recorded: %v; stays: %v", name, next.isRecorded("gone"), next.isRecorded("stays"))
		}
	}
}

func TestSuspendedJobsAreAskedTogether(t *testing.T) {
	s := userStore(t, t.TempDir()+"/s", 1<<30)
	dir, err := os.Open(s.unlinked.dir)
	must(t, err)
	defer dir.Close()
	const jobs = 4
	requests, done := make(chan net.Conn, jobs), make(chan *os.File)
	for i := range jobs {
		l, err := net.ListenUnix("unixpacket", socketIn(dir, fmt.Sprint(unlinkedSocket, i)))
		must(t, err)
		defer l.Close()
		go func() {
			conn, _ := l.Accept()
			requests <- conn
		}()
	}
	go func() { done <- s.unlinked.open("blob") }()
	var waiting []net.Conn
	for range jobs {
		waiting = append(waiting, <-requests)
	}
	for socket := range s.unlinked.silent.Range {
		t.Errorf("%s has timed out before all were asked", socket)
	}
	for _, conn := range waiting {
		conn.Close()
	}
	if f := <-done; f != nil {
		t.Errorf("found %s", f.Name())
	}
}

func TestFilesWhoseHeadersWereReadAreNotReserved(t *testing.T) {
	s := shortDisk(t, "100m")
	must(t, os.WriteFile(s.dir+"/../other", make([]byte, 58<<20), 0o600))
	file := ztoc.BlobRef{Digest: ztoc.IdentityOf("file"), Size: 40 << 20}
	must(t, openBlob(t, s, file).WriteAt(make([]byte, BlockSize), 0))
	s.unlinkFilesRead([]ztoc.BlobRef{file}, minWindow)
	reserveForTest(t, s, ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 20 << 20})
}

func TestDownloadOnAShortDiskKeepsEarlierVersions(t *testing.T) {
	s := shortDisk(t, "20m")
	earlier, unrelated := addImage(t, s, "earlier", 1), addImage(t, s, "unrelated", 2)
	_, err := s.removeCounted(s.path(imagesDir, unrelated.Key))
	must(t, err)
	defer s.ReserveUnlinked("localhost:5000/app:next", []ztoc.BlobRef{{Digest: ztoc.DigestOf(nil), Size: 16 << 20}}).Release()
	if donor, other := s.Present(earlier.Blobs[0]), s.Present(unrelated.Blobs[0]); donor == 0 || other > 0 {
		t.Errorf("%d bytes of the earlier version remain, and %d of another image", donor, other)
	}
}

func TestPlainFileIsNotOffered(t *testing.T) {
	for _, isEvicted := range []bool{false, true} {
		member := userStore(t, t.TempDir()+"/s", 1<<30)
		ref := addImage(t, member, "model", 1).Blobs[0]
		reserveForTest(t, member, ref)
		member.keepReserved(ref, false)
		must(t, userStore(t, member.dir, 1<<30).MakePlain(ref, false, time.Now()))
		if isEvicted {
			must(t, os.Remove(member.path(plainDir, blobName(ref))))
		}
		if f := member.openUnlinked(ref); f != nil {
			t.Errorf("evicted: %v; got %s", isEvicted, f.Name())
			f.Close()
		}
	}
}

func TestSecondCopyIsUnlinkedOnlyIfOffered(t *testing.T) {
	job := userStore(t, t.TempDir()+"/s", 1<<30)
	layers := addImage(t, job, "image", 1).Blobs
	first := reserveForTest(t, job, layers...)
	must(t, job.unlinkReserved(layers))
	must(t, job.createFile(job.path(blobsDir, blobName(layers[0])), layers[0]))
	reserveForTest(t, job, layers...)
	must(t, job.unlinkReserved(layers))
	if _, isLinked := job.blobItem(layers[0]); !isLinked {
		t.Error("unlinked while the first copy is offered")
	}
	first.Release()
	must(t, job.unlinkReserved(layers))
	if _, isLinked := job.blobItem(layers[0]); isLinked || !userStore(t, job.dir, 1<<30).hasReservation(layers[0]) {
		t.Errorf("it has not replaced the first copy; linked: %v", isLinked)
	}
}

// freeBytes returns the free space on a store's disk.
func freeBytes(t *testing.T, s *Store) int64 {
	t.Helper()
	var disk unix.Statfs_t
	must(t, unix.Statfs(s.dir, &disk))
	return int64(disk.Bavail) * disk.Bsize
}

func TestKilledJobLeavesNoLayerThatDoesNotFit(t *testing.T) {
	const room = 40 << 20 // of 100 MiB, so 10 MiB can stay
	for name, start := range map[string]func(*Store, []ztoc.BlobRef){
		"during the download": func(s *Store, layers []ztoc.BlobRef) { s.ReserveUnlinked("localhost:5000/app:large", layers).Release() },
		"while mounted":       func(s *Store, layers []ztoc.BlobRef) { s.Trim(layers) },
	} {
		for _, count := range []int64{1, 4} {
			t.Run(fmt.Sprint(name, "/", count, " layers"), func(t *testing.T) {
				s := shortDisk(t, "100m")
				must(t, os.WriteFile(s.dir+"/../other", make([]byte, 100<<20-room), 0o600))
				s.quota.Store(room / 2)
				im := Image{Key: "large", Reference: "localhost:5000/app:large"}
				for i := range count {
					im.Blobs = append(im.Blobs, ztoc.BlobRef{Digest: ztoc.DigestOf(fmt.Append(nil, i)), Size: 60 << 20 / count})
				}
				must(t, s.PutImage(im))
				start(s, im.Blobs)
				var open []*Blob
				for _, ref := range im.Blobs {
					b := openBlob(t, s, ref)
					open = append(open, b)
					for piece, at := make([]byte, 1<<20), int64(0); at < ref.Size; at += 1 << 20 {
						must(t, errors.Join(b.WriteAt(piece, at), b.ReadAt(piece, at)))
						if left, free := s.scan().total, freeBytes(t, s); left > room-25<<20 || free < room/4 {
							t.Fatalf("SIGKILL would leave %d bytes, and %d are free", left, free)
						}
					}
				}

				next := userStore(t, s.dir, 1<<30)
				var cached int64
				for _, ref := range im.Blobs {
					cached += next.Present(ref)
				}
				usage, err := next.Usage()
				if err != nil || cached < room*2/5 || usage.Used < cached || !next.HasImage(im.Reference) {
					t.Errorf("another job finds %d bytes, and lists %d: %v", cached, usage.Used, err)
				}
				if taken := sum(next.lockedSpace(nil)); taken > 0 {
					t.Errorf("%d bytes count as reserved", taken)
				}
				for _, b := range open {
					must(t, b.Close())
				}
				s.unlinked.close()
				next.LeaveRoomFor(Image{})
				if left := next.scan().total; left > 1<<20 || next.isRecorded(im.Key) {
					t.Errorf("the job has left %d bytes; recorded: %v", left, next.isRecorded(im.Key))
				}
			})
		}
	}
}

func TestUnreservedLayerStaysIfItCan(t *testing.T) {
	for name, tt := range map[string]struct {
		read     int64
		isPinned bool
	}{"little is read": {5 << 20, false}, "it is pinned": {20 << 20, true}} {
		s := shortDisk(t, "100m")
		must(t, os.WriteFile(s.dir+"/../other", make([]byte, 60<<20), 0o600))
		layer := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 60 << 20}
		if tt.isPinned {
			must(t, s.Pin("pin", []ztoc.Digest{layer.Digest}))
		}
		s.Trim([]ztoc.BlobRef{layer})
		must(t, openBlob(t, s, layer).WriteAt(make([]byte, tt.read), 0))
		s.Trim([]ztoc.BlobRef{layer})
		if it, _ := s.blobItem(layer); it.alloc < tt.read {
			t.Errorf("%s: %d bytes would stay", name, it.alloc)
		}
	}
}

// Each image alone could stay when its download begins.
func TestUsersKilledDuringTheirDownloadsLeaveAQuarter(t *testing.T) {
	const disk, size = 400 << 20, 36 << 20
	first := shortDisk(t, "400m")
	must(t, os.WriteFile(first.dir+"/../other", make([]byte, disk*6/10), 0o600))
	layer := ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: size}
	blobs := map[*Store]*Blob{}
	for i := range 4 {
		s := userStore(t, fmt.Sprint(first.dir, i), disk/5) // the default
		s.ReserveUnlinked("localhost:5000/app:1", []ztoc.BlobRef{layer}).Release()
		blobs[s] = openBlob(t, s, layer)
	}
	for piece, at := make([]byte, 1<<20), int64(0); at < size; at += 1 << 20 {
		var left int64
		for s, b := range blobs {
			must(t, b.WriteAt(piece, at))
			left += s.scan().total
		}
		if left > disk*15/100 {
			t.Fatalf("SIGKILL after %d bytes each would leave %d", at, left)
		}
	}
}

func TestDownloadEvictsOlderImagesOnAShortDisk(t *testing.T) {
	const disk, size = 200 << 20, 32 << 20 // 40 MiB can stay
	s := shortDisk(t, "200m")
	s.quota.Store(disk / 2)
	must(t, os.WriteFile(s.dir+"/../other", make([]byte, disk/2), 0o600))
	var layer ztoc.BlobRef
	for _, name := range []string{"old", "new"} {
		layer = ztoc.BlobRef{Digest: ztoc.DigestOf([]byte(name)), Size: size}
		s.ReserveUnlinked("localhost:5000/"+name+":1", []ztoc.BlobRef{layer}).Release()
		b := openBlob(t, s, layer)
		for piece, at := make([]byte, 1<<20), int64(0); at < size; at += 1 << 20 {
			must(t, b.WriteAt(piece, at))
			if free := freeBytes(t, s); free < disk/4 {
				t.Fatalf("%s: %d bytes are free", name, free)
			}
		}
		must(t, b.Close())
	}
	if it, _ := s.blobItem(layer); it.alloc < size {
		t.Errorf("%d bytes of the new image stay", it.alloc)
	}
}

// Another job has reserved more than the disk can hold, and runs without its download.
func TestCheckDiskCountsWhatCanBeEvicted(t *testing.T) {
	s := shortDisk(t, "100m")
	s.sharesDisk = false
	s.quota.Store(200 << 20)
	must(t, os.WriteFile(s.dir+"/../users", make([]byte, 70<<20), 0o600))
	for _, key := range []string{"a", "b", "c", "d"} {
		must(t, s.PutBytes(KindRef, key, make([]byte, 5<<20)))
	}
	reserve := func(name string, mib int64) []ztoc.BlobRef {
		layers := []ztoc.BlobRef{{Digest: ztoc.DigestOf([]byte(name)), Size: mib << 20}}
		r, err := s.Reserve(layers)
		must(t, err)
		t.Cleanup(r.Release)
		return layers
	}
	if s.CheckDisk(reserve("large", 35)) == nil {
		t.Error("35 MiB fit into 10 that are free and 20 that can be evicted")
	}
	small := reserve("small", 25)
	if s.CheckDisk(small, ztoc.BlobRef{Digest: ztoc.DigestOf(nil), Size: 10 << 20}) == nil {
		t.Error("two downloads were promised the same space")
	}
	if err := errors.Join(s.CheckDisk(small), s.CheckDisk(small, small...)); err != nil {
		t.Error(err)
	}
}

func TestCopyGivesWayOnADiskThatFillsMeanwhile(t *testing.T) {
	for _, kind := range []Kind{KindWarm, KindBacking} {
		t.Run(string(kind), func(t *testing.T) { testCopyGivesWay(t, kind) })
	}
}

func testCopyGivesWay(t *testing.T, kind Kind) {
	s := shortDisk(t, "200m")
	s.sharesDisk = false
	s.quota.Store(100 << 20)
	written := 0
	err := s.PutSpare(kind, "copy", 16<<20, func(w io.Writer) error {
		must(t, os.WriteFile(s.dir+"/../users", make([]byte, 190<<20), 0o600))
		for ; written < 16; written++ {
			if _, err := w.Write(make([]byte, 1<<20)); err != nil {
				return err
			}
		}
		return nil
	})
	if !errors.Is(err, ErrNoSpace) || written > 4 { // a 32nd of the disk is 6.25 MiB
		t.Errorf("with 10 MiB free, %d were written: %v", written, err)
	}
}
