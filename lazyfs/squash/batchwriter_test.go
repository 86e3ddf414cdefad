package squash

import (
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/sync/errgroup"
)

// A barrierFile finishes no write before all have begun.
type barrierFile struct {
	data    []byte
	err     error
	begun   sync.WaitGroup
	written atomic.Int64
}

func (f *barrierFile) WriteAt(p []byte, off int64) (int, error) {
	f.begun.Done()
	f.begun.Wait()
	f.written.Add(int64(len(p)))
	return copy(f.data[off:], p), f.err
}

func TestBatchesAreWrittenOnceAndConcurrently(t *testing.T) {
	for _, failure := range []error{nil, errors.New("disk full")} {
		synctest.Test(t, func(t *testing.T) {
			file := &barrierFile{data: []byte(".........."), err: failure}
			file.begun.Add(3)
			var g errgroup.Group
			out := newBatchWriter(io.NewOffsetWriter(file, 1), 64)
			for _, text := range []string{"ab", "c", "def"} {
				if err := out.write(&g, []block{{data: []byte(text)}, {}, {data: []byte("|")}}, int64(len(text)+1)); err != nil {
					t.Fatal(err)
				}
			}
			err := g.Wait()
			if !errors.Is(err, failure) || string(file.data) != ".ab|c|def|" || file.written.Load() != 9 {
				t.Errorf("%q after %d bytes: %v", file.data, file.written.Load(), err)
			}
		})
	}
}
