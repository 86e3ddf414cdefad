// Package tools finds the programs that tests/setup installs outside PATH: conda-forge environments and a Debian 13 root.
package tools

import (
	"cmp"
	"os"
	"path/filepath"
	"testing"
)

// CacheVariable overrides CacheDir.
const CacheVariable = "MUSTER_TEST_CACHE"

// CacheDir returns the directory that keeps what tests build once per machine: by default, the user's cache directory.
func CacheDir() (string, error) {
	if dir := os.Getenv(CacheVariable); dir != "" {
		return dir, nil
	}
	return os.UserCacheDir()
}

// Find returns the directory of the named installation, and whether tests/setup has completed it.
func Find(name string) (dir string, ok bool) {
	dir = filepath.Join(cmp.Or(os.Getenv("MUSTER_TEST_TOOLS"), "/var/cache/muster-tests"), name)
	_, err := os.Stat(dir + ".ready")
	return dir, err == nil
}

// Dir is like Find, but skips the test if the installation is missing.
func Dir(t testing.TB, name string) string {
	t.Helper()
	dir, ok := Find(name)
	if !ok {
		t.Skipf("%s is not installed: run tests/setup-tools %s as root (conda-forge programs need micromamba)", name, name)
	}
	return dir
}
