package apptainer

import (
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
)

// A job script may choose a cache that the user's login shell knows nothing of. Links beside the jobs' records lead to such caches.

// rememberedSlots bounds the links of a user whose every job has a new cache.
const rememberedSlots = 128

func rememberedDir(jobRecords string) string {
	return filepath.Join(filepath.Dir(jobRecords), "caches")
}

// Remember adds the cache to RememberedCaches if a variable has chosen it. It ignores errors.
func (c Cache) Remember(jobRecords string) {
	isDefault := (Site{}).Getenv("CACHEDIR") == "" || filepath.Dir(string(c)) == (Site{}).configDir()
	if c == "" || jobRecords == "" || isDefault {
		return
	}
	link := filepath.Join(rememberedDir(jobRecords), fmt.Sprint(crc32.ChecksumIEEE([]byte(c))%rememberedSlots))
	if known, _ := os.Readlink(link); known != string(c) {
		_ = os.MkdirAll(filepath.Dir(link), 0o700)
		_ = renameio.Symlink(string(c), link)
	}
}

// RememberedCaches returns the caches that the user's starts have filled. They may be gone, or on other nodes.
func RememberedCaches(jobRecords string) (all []Cache) {
	if jobRecords == "" {
		return nil
	}
	dir := rememberedDir(jobRecords)
	links, _ := os.ReadDir(dir)
	for _, link := range links {
		if path, err := os.Readlink(filepath.Join(dir, link.Name())); err == nil {
			all = append(all, Cache(path))
		}
	}
	return all
}

// DefaultCaches returns the caches that starts use unless a variable chooses another. They may not exist.
func DefaultCaches() (all []Cache) {
	for _, s := range []Site{{}, {Singularity: true}} {
		if dir := s.configDir(); dir != "" {
			all = append(all, Cache(filepath.Join(dir, "cache")))
		}
	}
	return all
}
