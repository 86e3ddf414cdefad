package lazyfs_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// forget drops what the page cache has of a file.
func (m *mounted) forget(t *testing.T, name string) {
	t.Helper()
	f, err := os.Open(m.path(name))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		t.Fatal(err)
	}
}

// Where the kernel passes nothing through, the server reads what was really read from copies: in the same mount and in the next one, from the
// disk and from the page cache, for many readers at once, and not where a copy cannot be read.
func TestCopies(t *testing.T) {
	img := twoLarge(t)
	c := &copies{dir: diskDir(t)}
	m := mount(t, img, lazyfs.Compat514, backed(c, img))
	m.same(t, img, "first", "large", "small")
	waitFor(t, "a copy", func() bool { return m.server.Stats().Backed == 1 })
	all, err := filepath.Glob(filepath.Join(c.dir, "*"))
	if err != nil || len(all) != 1 {
		t.Fatal(all, err)
	}
	f, err := os.OpenFile(all[0], os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	// read has the file read by many at once, each in an order of his own, and says how often the server went to the copy.
	read := func() int64 {
		before := m.server.Stats().CopyReads
		if err := f.Sync(); err != nil { // what is not on the disk stays in the page cache
			t.Fatal(err)
		}
		if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
			t.Fatal(err)
		}
		m.forget(t, "large")
		var readers sync.WaitGroup
		for i := range 8 {
			readers.Go(func() {
				g, err := os.Open(m.path("large"))
				if err != nil {
					t.Error(err)
					return
				}
				defer g.Close()
				want := img.files["large"]
				r, buf := rand.New(rand.NewPCG(1, uint64(i))), make([]byte, 100_000)
				for range 50 {
					at := r.IntN(len(want) - len(buf))
					if _, err := g.ReadAt(buf, int64(at)); err != nil || !bytes.Equal(buf, want[at:at+len(buf)]) {
						t.Errorf("wrong bytes at %d, %v", at, err)
					}
				}
			})
		}
		readers.Wait()
		m.same(t, img, "large")
		return m.server.Stats().CopyReads - before
	}
	waitFor(t, "a read from the copy", func() bool { return read() > 0 })
	m.unmount(t)

	m = mount(t, img, lazyfs.Compat514, func(cfg *lazyfs.Config) {
		backed(c, img)(cfg)
		cfg.Loops = 2 // so that reads wait for each other
	})
	if read() == 0 {
		t.Error("the copy is not used")
	}
	if s := m.server.Stats(); s.Inflated != 0 {
		t.Errorf("%d spans were inflated", s.Inflated)
	}
	if err := f.Truncate(5 << 20); err != nil {
		t.Fatal(err)
	}
	read()
	m.same(t, img, "first", "other", "small")
	m.unmount(t)
	if s := m.server.Stats(); s.Failed != 0 || s.Inflated == 0 {
		t.Errorf("%+v", s)
	}
}

// idleSpy notes with which priority the disk would be read.
type idleSpy struct {
	nearMemory
	idle, wrong atomic.Int64
}

func (s *idleSpy) ReadAt(ctx context.Context, blob ztoc.BlobRef, p []byte, off int64, pri ztoc.Priority) error {
	class, _, errno := unix.Syscall(unix.SYS_IOPRIO_GET, 1, 0, 0)
	if errno == 0 && class>>13 == 3 {
		s.idle.Add(1)
		if pri == ztoc.Demand {
			s.wrong.Add(1)
		}
	}
	return s.nearMemory.ReadAt(ctx, blob, p, off, pri)
}

// What is read to make copies comes last at the disk, and what somebody waits for does not.
func TestCopiesAreMadeAtIdle(t *testing.T) {
	img := twoLarge(t)
	eachMode(t, func(t *testing.T, compat lazyfs.Compat) {
		c := &copies{dir: diskDir(t)}
		spy := &idleSpy{}
		m := mount(t, img, compat, func(cfg *lazyfs.Config) {
			backed(c, img)(cfg)
			spy.nearMemory = cfg.Blobs.(nearMemory)
			cfg.Blobs = spy
		})
		m.same(t, img, "large")
		waitFor(t, "a copy", func() bool { return m.server.Stats().Backed == 1 })
		m.same(t, img, "other")
		if spy.idle.Load() == 0 || spy.wrong.Load() != 0 {
			t.Errorf("%d reads at idle, of which somebody waited for %d", spy.idle.Load(), spy.wrong.Load())
		}
		m.unmount(t)
	})
}

// A disk that answers no more holds up those who wait for it and nobody else, also when it was quick before.
func TestDiskHangs(t *testing.T) {
	img := twoLarge(t)
	disk := mount(t, img, "", nil)
	c := &oneCopy{path: disk.path("large")}
	m := mount(t, img, lazyfs.Compat514, func(cfg *lazyfs.Config) { cfg.Backing = c })
	for i := range int64(16) { // backwards, so that nothing further on is read ahead
		pread(t, m.path("large"), (15-i)*64<<10, 4096)
	}
	release := disk.hold()
	defer release()
	read := make(chan []byte)
	go func() { read <- pread(t, m.path("large"), 6<<20, 4096) }()
	waitFor(t, "a read that the disk does not answer", func() bool { return disk.server.Stats().Waiting > 0 })
	found := make(chan error, 1)
	go func() { found <- unix.Stat(m.path("other"), new(unix.Stat_t)) }()
	select {
	case err := <-found:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(20 * time.Second):
		t.Error("a name is not looked up while the disk hangs")
	}
	release()
	if want := img.files["large"][6<<20:]; !bytes.Equal(<-read, want[:4096]) {
		t.Error("wrong bytes")
	}
	m.unmount(t)
	for _, f := range c.opened {
		f.Close()
	}
}

// oneCopy is a Backing that has a copy of one file and makes none.
type oneCopy struct {
	path   string
	opened []*os.File
}

func (c *oneCopy) Any() bool { return true }

func (c *oneCopy) Open([]lazyfs.ProfileRange) *os.File {
	f, err := os.Open(c.path)
	if err != nil {
		return nil
	}
	c.opened = append(c.opened, f)
	return f
}

func (c *oneCopy) Make([]lazyfs.ProfileRange, int64, func(io.Writer) error) error {
	return errors.New("none is made")
}

// withCopy mounts an image once, so that its file "large" has a copy, and returns that copy's path.
func withCopy(t *testing.T, img *image, c *copies) string {
	t.Helper()
	m := mount(t, img, "", backed(c, img))
	m.same(t, img, "large")
	waitFor(t, "a copy", func() bool { return m.server.Stats().Backed == 1 })
	m.unmount(t)
	all, _ := filepath.Glob(filepath.Join(c.dir, "*"))
	return all[0]
}

func TestOverwrittenCopyIsNotRead(t *testing.T) {
	img, c := twoLarge(t), &copies{dir: diskDir(t)}
	path := withCopy(t, img, c)
	m := mount(t, img, lazyfs.Compat514, backed(c, img))
	m.same(t, img, "large")
	if m.server.Stats().CopyReads == 0 {
		t.Fatal("the copy is not used")
	}
	if err := os.WriteFile(path, make([]byte, len(img.files["large"])), 0o600); err != nil {
		t.Fatal(err)
	}
	m.forget(t, "large")
	m.same(t, img, "large")
}

// One large file among many small ones, as in a Python image, must not make every open a request.
func TestWarmOpensSendNoRequests(t *testing.T) {
	members, names := []member{file("first", text(1, 100)), file("large", text(2, 9<<20))}, []string{"large"}
	for i := range 50 {
		names = append(names, fmt.Sprint("module", i))
		members = append(members, file(names[i+1], text(uint64(i), 1000)))
	}
	img, c := build(t, 1<<20, true, members), &copies{dir: diskDir(t)}
	withCopy(t, img, c)
	m := mount(t, img, "", backed(c, img))
	m.same(t, img, names...)
	before := m.server.Stats()
	for range 8 {
		m.same(t, img, names...)
	}
	if after := m.server.Stats(); after.Requests != before.Requests || after.CopyReads == 0 {
		t.Errorf("%d requests for %d opens, %d reads from the copy", after.Requests-before.Requests, 8*len(names), after.CopyReads)
	}
}
