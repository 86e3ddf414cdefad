package routes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/images"
)

// nodeCores is the GOMAXPROCS of agents and of users' commands. It stands in for the cores of a large node.
const nodeCores = "64"

// cachedImages returns how many images every cache holds before the first job.
func cachedImages() int {
	if os.Getenv("MUSTER_LONG") != "" {
		return 500
	}
	return 100
}

// usedCache returns the directory from which all caches are copied.
func (s *sites) usedCache() string { return s.dir + "/used-cache" }

// fillUsedCache pulls images that no cell uses into usedCache.
func (s *sites) fillUsedCache(ctx context.Context) error {
	client, err := origin.New(origin.Options{})
	if err != nil {
		return err
	}
	defer client.Close()
	cache, err := store.Open(s.usedCache(), store.Options{})
	if err != nil {
		return err
	}
	defer cache.Close()
	for i := range cachedImages() {
		name := fmt.Sprint("earlier", i)
		if err := s.push(ctx, name, s.t.TempDir(), images.Image{Layers: []images.Blob{images.Layer(images.File("name", name))}}); err != nil {
			return err
		}
		ref, err := origin.ParseReference(s.directRef(name))
		if err != nil {
			return err
		}
		repo, err := client.Repository(ref)
		if err != nil {
			return err
		}
		opened, err := image.Open(ctx, image.Options{Repo: repo, Store: cache})
		if err != nil {
			return err
		}
		if err := opened.Close(); err != nil {
			return err
		}
	}
	return nil
}

// copyUsedCache makes dir a copy of usedCache that belongs to u.
func (s *sites) copyUsedCache(dir string, u user) error {
	out, err := exec.Command("sh", "-ec", `cp -aT "$0" "$1"; chown -R "$2:$2" "$1"`, s.usedCache(), dir, fmt.Sprint(u.id)).CombinedOutput()
	if err != nil {
		return fmt.Errorf("copying the cache: %w: %s", err, out)
	}
	return nil
}

// useCaches gives the cell's user a used cache on each of the cell's nodes, if the route has one.
func (c *cell) useCaches() {
	if !c.route.isCommand() {
		return
	}
	for _, h := range c.hosts {
		dir := rootOf(h) + c.user.cacheDir()
		c.must(c.site.copyUsedCache(dir, c.user))
		c.cleanup(func() { c.must(opensAfterCleaning(dir, c.t.TempDir())) })
	}
}

// opensAfterCleaning checks that a cache would be recognized if a cleaner deleted its version file. It works on a copy of the names.
func opensAfterCleaning(cache, scratch string) error {
	entries, err := os.ReadDir(cache)
	for _, e := range entries {
		if e.IsDir() {
			err = errors.Join(err, os.Mkdir(filepath.Join(scratch, e.Name()), 0o700))
		} else if !strings.HasPrefix(e.Name(), "format") {
			err = errors.Join(err, os.WriteFile(filepath.Join(scratch, e.Name()), nil, 0o600))
		}
	}
	if err != nil {
		return err
	}
	cleaned, err := store.Open(scratch, store.Options{})
	if err != nil {
		return err
	}
	return cleaned.Close()
}
