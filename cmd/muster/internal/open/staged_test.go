package open

import (
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestLaunchJoinsOnlyOnce(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	if err != nil {
		t.Fatal(err)
	}
	defer cache.Close()
	if !firstUse(cache, "step 1") || firstUse(cache, "step 1") || !firstUse(cache, "step 2") {
		t.Error("want one use of each step")
	}
}
