package store

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/internal/seam"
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
	synctest.Test(t, func(t *testing.T) {
		s, err := Open(t.TempDir(), Options{AllowNetwork: true, Quota: 1 << 30})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		seam.Set(s, func(int) { time.Sleep(3 * time.Second) })
		data := make([]byte, 4*BlockSize)
		b, err := s.Blob(ztoc.BlobRef{Digest: ztoc.DigestOf(data), Size: int64(len(data))})
		if err != nil {
			t.Fatal(err)
		}
		defer b.Close()
		time.Sleep(time.Minute)
		began := time.Now()
		var writers sync.WaitGroup
		for i := range int64(2) { // from 0 to 3 s, and from 1 to 4 s
			writers.Go(func() {
				time.Sleep(time.Duration(i) * time.Second)
				if err := b.WriteAt(data[:2*BlockSize], i*2*BlockSize); err != nil {
					t.Error(err)
				}
			})
		}
		writers.Wait()
		time.Sleep(time.Minute)
		if got := s.Writing(); got != 4*time.Second {
			t.Errorf("%v of writes, want 4s", got)
		}
		if got := s.WritingBetween(began.Add(2*time.Second), time.Now()); got != 2*time.Second {
			t.Errorf("%v of writes after the first 2s, want 2s", got)
		}
	})
}
