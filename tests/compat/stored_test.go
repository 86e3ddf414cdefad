package compat

import (
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
	"github.com/muster-hpc/muster/tests/registry"
)

// upgradeAndRollback runs test in both directions between this tree and the release. The binary writer stores something
// that reader must be able to use.
func upgradeAndRollback(t *testing.T, test func(t *testing.T, writer, reader string)) {
	current := currentBinary(t)
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	t.Parallel()
	old := release.Binary(t)
	t.Run("upgrade", func(t *testing.T) { test(t, old, current) })
	t.Run("rollback", func(t *testing.T) { test(t, current, old) })
}

// A rebuilt image whose changed parts one version has cached opens whole with the other, without the registry.
func TestReusedFilesAfterUpgradeAndRollback(t *testing.T) {
	const read = `MUSTER_PULL=missing muster mount $V2 m >/dev/null; cat m/data/changed; cat m/data/* | sha256sum; muster umount m`
	upgradeAndRollback(t, func(t *testing.T, writer, reader string) {
		s := newSession(t)
		for _, o := range s.run(writer, `
			muster --store-dir ../builder index push $V2
			mkdir m; muster mount $V1 m && muster umount m`) {
			checkExitCode(t, o)
		}
		s.registry.ResetLog()
		before := s.run(writer, read)[0]
		if n := s.registry.Bytes(registry.Match{Kind: registry.Blob}); n > 3<<20 || !strings.HasPrefix(before.stdout, "other build") {
			t.Fatalf("fetched %d bytes: %+v", n, before)
		}
		must(0, s.registry.Down())
		for _, d := range differences(before, s.run(reader, read)[0]) {
			t.Error(d)
		}
	})
}

// The index that one version has published in index.location starts the image lazily with the other, on an empty cache.
func TestLocationAfterUpgradeAndRollback(t *testing.T) {
	upgradeAndRollback(t, func(t *testing.T, writer, reader string) {
		for _, location := range []string{"$PWD/location", "$REG/site/indexes"} {
			s := newSession(t)
			muster := "MUSTER_INDEX_LOCATION=" + location + " muster"
			checkExitCode(t, s.run(writer, muster+" --store-dir ../builder index push --to-location $V1")[0])
			o := s.run(reader, "mkdir m; "+muster+" mount $V1 m --require-lazy >/dev/null && cat m/data/changed && muster umount m")[0]
			if o.code != 0 || o.stdout != "first build" {
				t.Errorf("%s: %+v", location, o)
			}
		}
	})
}
