package store

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// BenchmarkWriteCost fills a new sparse file from one goroutine. Buffered writes to a file are serial, so their rate per core is
// their limit on any node.
func BenchmarkWriteCost(b *testing.B) {
	const size, chunk = 128 << 20, 256 << 10
	writeBuffered := func(f *os.File, p []byte, off int64) error {
		_, err := f.WriteAt(p, off)
		return err
	}
	for name, write := range map[string]func(*os.File, []byte, int64) error{"buffered": writeBuffered, "mapped": writeMapped} {
		b.Run(name, func(b *testing.B) {
			f, err := os.Create(filepath.Join(b.TempDir(), "blob"))
			if err != nil {
				b.Fatal(err)
			}
			defer f.Close()
			data := content(1, chunk)
			var used time.Duration
			for b.Loop() {
				err := errors.Join(f.Truncate(0), f.Truncate(size))
				before := cpuTime()
				for off := int64(0); off < size && err == nil; off += chunk {
					err = write(f, data, off)
				}
				if err != nil {
					b.Fatal(err)
				}
				used += cpuTime() - before
			}
			b.ReportMetric(float64(b.N)*size/1e6/used.Seconds(), "MB/s/core")
		})
	}
}

func cpuTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // cannot fail with these arguments
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func TestWritesAreTimed(t *testing.T) {
	s, err := Open(t.TempDir(), Options{AllowNetwork: true, Quota: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	data, began := make([]byte, 4*BlockSize), time.Now()
	b, err := s.Blob(ztoc.BlobRef{Digest: ztoc.DigestOf(data), Size: int64(len(data))})
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if err := b.WriteAt(data, 0); err != nil {
		t.Fatal(err)
	}
	if got := s.WritingBetween(began, time.Now()); got <= 0 || got > time.Since(began) {
		t.Errorf("%v of writes in %v", got, time.Since(began))
	}
}
