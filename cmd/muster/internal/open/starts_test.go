package open

import (
	"slices"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestConcurrentStartsGetDifferentNumbers(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	for _, name := range "abcdefghij" {
		got := make([]int, 3)
		var starts sync.WaitGroup
		for i := range got {
			starts.Go(func() { got[i] = countStart(cache, string(name)) })
		}
		starts.Wait()
		slices.Sort(got)
		if !slices.Equal(got, []int{0, 1, 2}) {
			t.Fatalf("three starts have counted %v earlier ones", got)
		}
	}
}
