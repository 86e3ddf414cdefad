package apptainer

import (
	"fmt"
	"slices"
	"testing"
)

func TestNoChosenCacheDisplacesAnother(t *testing.T) {
	records := t.TempDir() + "/jobs"
	t.Setenv("APPTAINER_CACHEDIR", "/scratch")
	for job := range 2 * 64 {
		Cache(fmt.Sprint("/scratch/", job%64)).Remember(records)
	}
	if all := RememberedCaches(records); len(all) != 64 {
		t.Errorf("got %q", all)
	}
}

func TestChosenCachesAreRememberedWithinABound(t *testing.T) {
	records := t.TempDir() + "/jobs"
	t.Setenv("APPTAINER_CACHEDIR", "/scratch")
	for job := range 300 {
		Cache(fmt.Sprint("/scratch/", job)).Remember(records)
	}
	if all := RememberedCaches(records); len(all) > 128 || !slices.Contains(all, "/scratch/299") {
		t.Errorf("got %q", all)
	}
}
