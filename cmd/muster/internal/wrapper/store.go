package wrapper

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"syscall"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

// storeOnDisk returns the directory of muster's cache. Files in memory would count against the job's limit.
// A user who has moved the real program's files to another file system has no room in the home directory.
func (c *call) storeOnDisk() (string, error) {
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return "", err
	}
	defer st.Close()
	if st.FS().Memory {
		return "", fmt.Errorf("%s is in memory", st.Dir())
	}
	elsewhere := onOtherDevices(st.Dir(), c.site.Getenv("CACHEDIR")) || onOtherDevices(st.Dir(), c.site.Getenv("TMPDIR"))
	if c.opener.Config.Store.Dir == "" && isInHome(st.Dir()) && elsewhere {
		return "", fmt.Errorf("%s is in the home directory, and the real program's files are not", st.Dir())
	}
	return st.Dir(), nil
}

// isInHome reports whether a path leads into the home directory. It ignores HOME=/, which is common for accounts without a home.
func isInHome(path string) bool {
	home := os.Getenv("HOME")
	return home != "/" && hostpath.ContainsReal(home, path)
}

func onOtherDevices(a, b string) bool {
	var first, second syscall.Stat_t
	return syscall.Stat(a, &first) == nil && syscall.Stat(b, &second) == nil && first.Dev != second.Dev
}

// hasImage reports whether muster's cache has a record of an image.
func hasImage(st *store.Store, uri string) bool {
	ref, err := origin.ParseReference(uri)
	if err != nil {
		return false
	}
	images, _ := st.Images()
	return slices.ContainsFunc(images, func(im store.Image) bool {
		return im.Reference == ref.String() || slices.Contains(im.Aliases, ref.String())
	})
}

func ownedKey(imageKey string) string { return store.Key("mounted by the wrapper " + imageKey) }

// markLayers records that an image is in muster's cache only because the wrapper has mounted it.
func markLayers(st *store.Store, manifest ztoc.Digest) {
	_ = st.PutBytes(store.KindRef, ownedKey(manifest.Hex()), []byte("1")) // without it, the image stays until it is evicted
}

// dropLayers removes marked images that nothing uses: those with the given manifests, or else all.
func dropLayers(st *store.Store, manifests ...ztoc.Digest) {
	images, _ := st.List()
	for _, im := range images {
		chosen := len(manifests) == 0 || slices.ContainsFunc(manifests, func(d ztoc.Digest) bool { return d.Hex() == im.Key })
		if chosen && !im.InUse && !im.Pinned && st.Has(store.KindRef, ownedKey(im.Key)) {
			_, _ = st.Remove(im.Key)
			_ = st.Delete(store.KindRef, ownedKey(im.Key))
		}
	}
}

// dropMountedLayers is called once an image has been converted to a SIF. If a process was killed while it had the image mounted, data may
// be left in muster's cache and in Apptainer's cache. dropMountedLayers removes that data.
func (c *call) dropMountedLayers(e apptainer.Entry) {
	r, err := e.Record()
	if err != nil { // no job has mounted the image
		return
	}
	e.RemoveUnfinished()
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return
	}
	defer st.Close()
	if st.Has(store.KindRef, ownedKey(r.Image.Digest.Hex())) {
		dropLayers(st, r.Image.Digest)
	}
}

// openExistingStore returns muster's cache, or nil if this node has none that can be used.
func openExistingStore(cfg *config.Config) *store.Store {
	dir, _ := cfg.StoreDir()
	if _, err := os.Stat(dir); err != nil {
		return nil
	}
	st, err := cfg.OpenStore()
	if err != nil {
		return nil
	}
	return st
}

// prepareClean does muster's part of "cache clean".
func (c *call) prepareClean(ctx context.Context) error {
	if err := cmp.Or(c.readSite(ctx), c.loadConfig()); err != nil {
		return err
	}
	if cache := c.openCache(); cache != "" {
		cache.StopConversions()
	}
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return err
	}
	defer st.Close()
	dropLayers(st)
	return nil
}
