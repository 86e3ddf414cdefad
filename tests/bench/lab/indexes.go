package lab

import (
	"cmp"
	"os"
)

// UserCache is the user's real cache directory. It is read before KeepNoIndexes changes XDG_CACHE_HOME.
var UserCache, _ = os.UserCacheDir()

// KeepNoIndexes prevents this process's child commands from storing indexes in the home directory. A command with an empty cache
// then behaves like the first start of an image at a site.
func KeepNoIndexes() {
	_ = os.Setenv("GOCACHE", cmp.Or(os.Getenv("GOCACHE"), UserCache+"/go-build"))
	_ = os.Setenv("MUSTER_TEST_CACHE", cmp.Or(os.Getenv("MUSTER_TEST_CACHE"), UserCache))
	_ = os.Setenv("XDG_CACHE_HOME", "/proc/none")
}
