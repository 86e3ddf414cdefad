package store

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"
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
