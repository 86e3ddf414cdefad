package outage

import (
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

func TestLastUseBelongsToOneUserAndTag(t *testing.T) {
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	if err != nil {
		t.Fatal(err)
	}
	defer cache.Close()
	manifest := ztoc.DigestOf([]byte("manifest"))
	tag, file := origin.Reference{Registry: "localhost", Repository: "app", Tag: "1"}, origin.Reference{File: "/app.sif"}
	LastUseOf(cache, 7, tag, "").Record(manifest)
	LastUseOf(cache, 7, file, "").Record(manifest)
	if got := LastUseOf(cache, 7, tag, "").Digest(); got != manifest {
		t.Errorf("the record has %q", got)
	}
	if other, local := LastUseOf(cache, 8, tag, "").Digest(), LastUseOf(cache, 7, file, "").Digest(); other != "" || local != "" {
		t.Errorf("another user has %q, and a file has %q", other, local)
	}
}
