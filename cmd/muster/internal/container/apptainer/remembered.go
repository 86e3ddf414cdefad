package apptainer

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/google/renameio/v2"
)

// A job script may choose a cache that the user's login shell knows nothing of. Links beside the jobs' records lead to such caches.

// maxRemembered bounds the links of a user whose every job has a new cache.
const maxRemembered = 128

func rememberedDir(jobRecords string) string {
	return filepath.Join(filepath.Dir(jobRecords), "caches")
}

// Remember adds the cache to RememberedCaches if a variable has chosen it. It ignores errors.
func (c Cache) Remember(jobRecords string) {
	isDefault := (Site{}).Getenv("CACHEDIR") == "" || filepath.Dir(string(c)) == (Site{}).configDir()
	if c == "" || jobRecords == "" || isDefault {
		return
	}
	dir := rememberedDir(jobRecords)
	link := filepath.Join(dir, fmt.Sprintf("%.8x", sha256.Sum256([]byte(c))))
	if known, _ := os.Readlink(link); known != string(c) {
		_ = os.MkdirAll(dir, 0o700)
		forgetOldest(dir)
		_ = renameio.Symlink(string(c), link)
	}
}

// forgetOldest removes the older half of the links in a full directory, so that few starts have to look at each of them.
func forgetOldest(dir string) {
	links, _ := os.ReadDir(dir)
	if len(links) < maxRemembered {
		return
	}
	made := map[string]time.Time{}
	for _, link := range links {
		if info, err := link.Info(); err == nil {
			made[link.Name()] = info.ModTime()
		}
	}
	slices.SortFunc(links, func(a, b os.DirEntry) int { return made[a.Name()].Compare(made[b.Name()]) })
	for _, link := range links[:len(links)-maxRemembered/2] {
		_ = os.Remove(filepath.Join(dir, link.Name()))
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
