package lab

import (
	"cmp"
	"os"
)

// UserCache is the user's cache directory, from before KeepNoIndexes.
var UserCache, _ = os.UserCacheDir()

// KeepNoIndexes stops the commands that this process starts from keeping indexes in the home directory. A command with an
// empty cache then starts as the first one at a site does.
func KeepNoIndexes() {
	_ = os.Setenv("GOCACHE", cmp.Or(os.Getenv("GOCACHE"), UserCache+"/go-build"))
	_ = os.Setenv("MUSTER_TEST_CACHE", cmp.Or(os.Getenv("MUSTER_TEST_CACHE"), UserCache))
	_ = os.Setenv("XDG_CACHE_HOME", "/proc/none")
}
