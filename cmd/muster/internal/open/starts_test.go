package open

import (
	"os"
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

// The cache is in the home directory. Each node of a step must record its own wait, and take part in the step's agreement on a version.
func TestNodesThatShareACacheCountTheirOwnStarts(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	defer func() { hostname = os.Hostname }()
	var got []int
	for _, node := range []string{"n1", "n2", "n3", "n1"} {
		hostname = func() (string, error) { return node, nil }
		got = append(got, countStart(cache, "step 0"))
	}
	if want := []int{0, 0, 0, 1}; !slices.Equal(got, want) {
		t.Errorf("the starts have counted %v earlier ones, want %v", got, want)
	}
}
