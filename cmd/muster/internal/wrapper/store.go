package wrapper

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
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
	elsewhere := onOtherDevices(st.Dir(), cmp.Or(string(c.openCache()), c.site.Getenv("CACHEDIR"))) || onOtherDevices(st.Dir(), c.site.Getenv("TMPDIR"))
	if c.opener.Config.Store.Dir == "" && open.IsInHome(st.Dir()) && elsewhere {
		return "", fmt.Errorf("%s is in the home directory, and the real program's files are not", st.Dir())
	}
	return st.Dir(), nil
}

func onOtherDevices(a, b string) bool {
	var first, second syscall.Stat_t
	return syscall.Stat(a, &first) == nil && syscall.Stat(b, &second) == nil && first.Dev != second.Dev
}

// hasImage reports whether muster's cache has a record of an image.
func hasImage(st *store.Store, uri string) bool {
	ref, err := origin.ParseReference(uri)
	return err == nil && st.HasImage(ref.String())
}

func ownedKey(imageKey string) string { return store.Key("mounted by the wrapper " + imageKey) }

// markLayers records that an image is in muster's cache only because the wrapper has mounted it.
func markLayers(st *store.Store, imageKey string) {
	_ = st.PutBytes(store.KindRef, ownedKey(imageKey), []byte("1")) // without it, the image stays until it is evicted
}

// ownedRecord returns the record of a marked image, or the zero value.
func ownedRecord(st *store.Store, imageKey string) (im store.Image) {
	if st.Has(store.KindRef, ownedKey(imageKey)) {
		im, _ = st.Image(imageKey)
	}
	return im
}

// restoreRecord puts back what ownedRecord has returned, if a cleaner has deleted it. The mount has then cached layers that
// no record lists.
func restoreRecord(st *store.Store, im store.Image) {
	if im.Key != "" && ownedRecord(st, im.Key).Key == "" {
		_ = st.PutImage(im) // as in markLayers
		markLayers(st, im.Key)
	}
}

// dropLayers removes an image that is marked and unused. It reports false if a marked image stays.
func dropLayers(st *store.Store, imageKey string) bool {
	if !st.Has(store.KindRef, ownedKey(imageKey)) {
		return true
	}
	gone := st.RemoveUnused(imageKey)
	if gone {
		_ = st.Delete(store.KindRef, ownedKey(imageKey))
	}
	return gone
}

const (
	// mountedKey names the list of the images that were last mounted on this node, and may still be in muster's cache.
	mountedKey = "mounted-by-the-wrapper"
	// maxMounted bounds that list. Older images stay until they are evicted.
	maxMounted = 32
)

// dropLeftovers removes the images that killed jobs have left on this node, if Apptainer's cache has their layers. It lists the image
// that is being mounted, if any, for a later start to do the same.
func dropLeftovers(st *store.Store, cache apptainer.Cache, mounting string) {
	if mounting == "" && !st.Has(store.KindRef, mountedKey) {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	unlock := st.Lock(ctx, mountedKey)
	defer unlock()
	var listed []byte
	if f, err := st.Get(store.KindRef, mountedKey); err == nil {
		listed, _ = io.ReadAll(f)
		_ = f.Close()
	}
	kept := strings.Fields(mounting)
	for key := range strings.FieldsSeq(string(listed)) {
		im, err := st.Image(key)
		if err != nil || key == mounting {
			continue
		}
		gone := false
		if hasLayers(cache, st, im) {
			gone = dropLayers(st, key)
		}
		if !gone && len(kept) < maxMounted {
			kept = append(kept, key)
		}
	}
	if len(kept) == 0 {
		_ = st.Delete(store.KindRef, mountedKey)
		return
	}
	_ = st.PutBytes(store.KindRef, mountedKey, []byte(strings.Join(kept, "\n")))
}

// DropLeftovers removes the images that killed jobs have left on this node, if one of the user's Apptainer caches has their layers.
// It also removes what killed conversions have left.
func DropLeftovers(st *store.Store) {
	for _, dir := range ConversionDirs() {
		scratch.RemoveIfAbandoned(dir)
	}
	for _, cache := range apptainer.FindCaches() {
		dropLeftovers(st, cache, "")
	}
}

// hasLayers goes by the image's manifest if possible, because its record also lists blobs that muster has derived.
func hasLayers(cache apptainer.Cache, st *store.Store, im store.Image) bool {
	layers := im.Blobs
	if img, err := (source{URI: im.Reference, Digest: ztoc.Digest("sha256:" + im.Key)}).cachedIn(st); err == nil {
		layers = nil
		for _, l := range img.Layers {
			layers = append(layers, l.Ref())
		}
	}
	return !slices.ContainsFunc(layers, func(l ztoc.BlobRef) bool { return !cache.HasBlob(l) })
}

// dropMountedLayers is called once an image has been converted to a SIF. If a process was killed while it had an image mounted, data may
// be left in muster's cache and in Apptainer's cache. dropMountedLayers removes that data.
func (c *call) dropMountedLayers(e apptainer.Entry) {
	r, err := e.Record()
	wasMounted := err == nil
	if wasMounted {
		e.RemoveUnfinished()
	}
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return
	}
	defer st.Close()
	if wasMounted {
		dropLayers(st, r.Image.Digest.Hex())
	}
	dropLeftovers(st, e.Cache, "")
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

// rememberCache lets 'muster cache list' find a cache that a job's variable has chosen.
func rememberCache(c apptainer.Cache) {
	jobRecords, _ := jobswarm.HistoryDir() // empty without a home directory
	c.Remember(jobRecords)
}
