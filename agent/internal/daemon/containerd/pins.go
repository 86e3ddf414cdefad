package containerd

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	pinPrefix = "containerd-"
	// pinnedShare is the part of store.quota, in percent, that containerd's images may take. Indexes and jobs need the rest.
	pinnedShare = 80
	// fullDisk is the disk usage, in percent, that kubelet's image garbage collection aims for by default.
	fullDisk = 80
)

// A pinRecord is what it takes, with the cached layers, to mount one of containerd's images without its registry.
type pinRecord struct {
	statefile.Header
	Name     string `json:"name"`     // name@digest
	Resolved []byte `json:"resolved"` // see image.EncodeImage
	// Mounted says that the image has passed the access check and was mounted.
	Mounted bool `json:"mounted"`
	// Layers is how many of the lowest layers are pinned, once containerd has removed the image itself. 0: all.
	Layers int `json:"layers,omitempty"`

	image origin.Image
}

// pinned returns the image with its pinned layers.
func (r pinRecord) pinned() origin.Image { return r.image.Lowest(r.Layers) }

// pinTable keeps the images that containerd has from being evicted. containerd believes that it has their bytes,
// so nobody would pull them again, and by then the registry or the credentials may be gone.
type pinTable struct {
	store *store.Store
	used  chan struct{} // closed with the first record

	mu     sync.Mutex
	byName map[string]pinRecord
}

// loadPins reads the records, and removes the pins that have none.
func loadPins(st *store.Store) (*pinTable, error) {
	p := &pinTable{store: st, used: make(chan struct{}), byName: map[string]pinRecord{}}
	pattern := p.path("*")
	statefile.RemovePartial(filepath.Dir(pattern))
	files, errs := filepath.Glob(pattern)
	for _, file := range files {
		var r pinRecord
		err := statefile.Read(file, &r)
		if err == nil {
			r.image, err = decodePinned(r)
		}
		if err != nil {
			errs = errors.Join(errs, fmt.Errorf("%s: %w", file, err))
			continue
		}
		p.put(r)
	}
	for _, r := range p.byName { // earlier versions pinned no small files
		errs = errors.Join(errs, p.pin(r))
	}
	pins, err := st.Pins()
	for _, pin := range pins {
		if strings.HasPrefix(pin.Key, pinPrefix) && !slices.Contains(files, p.path(pin.Key)) {
			errs = errors.Join(errs, st.Unpin(pin.Key))
		}
	}
	return p, errors.Join(errs, err)
}

func decodePinned(r pinRecord) (origin.Image, error) {
	ref, err := origin.ParseReference(r.Name)
	if err != nil {
		return origin.Image{}, err
	}
	return image.DecodeImage(r.Resolved, ref, "")
}

func pinKey(name string) string { return pinPrefix + store.Key(name)[:32] }

func (p *pinTable) path(key string) string {
	return filepath.Join(p.store.Dir(), "state", "containerd", "images", key+".json")
}

// add pins an image. One that is not mounted yet is refused if there is no room, and containerd then unpacks it itself.
func (p *pinTable) add(name string, img origin.Image, mounted bool) (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	old, ok := p.byName[name]
	if ok && old.Layers == 0 && (old.Mounted || !mounted) {
		return nil
	}
	if size, room := p.sizeWith(img), p.store.Quota()/100*pinnedShare; size > room && !mounted {
		return fmt.Errorf("with it, containerd's images would take %d bytes of the cache, and may take %d: %w; "+
			"raise store.quota or remove images", size, room, store.ErrNoSpace)
	}
	r := pinRecord{Name: name, Mounted: mounted || old.Mounted, image: img}
	r.Version = statefile.Version
	if r.Resolved, err = image.EncodeImage(img); err != nil {
		return err
	}
	return p.write(r)
}

// write pins a record's layers and stores it. The caller holds p.mu.
func (p *pinTable) write(r pinRecord) error {
	if err := p.pin(r); err != nil {
		return err
	}
	p.put(r)
	return statefile.Write(p.path(pinKey(r.Name)), r)
}

func (p *pinTable) put(r pinRecord) {
	p.byName[r.Name] = r
	if !await.Closed(p.used) {
		close(p.used)
	}
}

// pin keeps a record's layers, and the small files without which they are of no use: an incomplete blob of unknown
// provenance is discarded, and an index cannot be fetched again without credentials.
func (p *pinTable) pin(r pinRecord) error {
	pin := store.Pin{Key: pinKey(r.Name), Reusing: r.image.Digest.Hex()}
	for _, l := range r.pinned().Layers {
		pin.Blobs = append(pin.Blobs, l.Digest)
		pin.Files = append(pin.Files, authz.ProvenanceFile(l.Ref()), diffIDFile(l.Digest),
			layerindex.Trusted.File(l.Digest), layerindex.Repository(r.image.Ref).File(l.Digest), layerindex.Covered(r.image).File(l.Digest))
	}
	for _, donor := range p.donors(r) {
		pin.Files = append(pin.Files, authz.ProvenanceFile(donor))
	}
	return p.store.PutPin(pin)
}

// sizeWith returns the bytes of all pinned layers and those of img. The caller holds p.mu.
func (p *pinTable) sizeWith(img origin.Image) (size int64) {
	layers, seen := slices.Clone(img.Layers), map[ztoc.Digest]bool{}
	for _, r := range p.byName {
		layers = append(layers, r.pinned().Layers...)
	}
	for _, l := range layers {
		if !seen[l.Digest] {
			seen[l.Digest], size = true, size+l.Size
		}
	}
	return size
}

// donors returns the layers of earlier versions that an image's pin may keep besides its own.
func (p *pinTable) donors(r pinRecord) []ztoc.BlobRef {
	recorded, _ := p.store.Image(r.image.Digest.Hex()) // without it, no donors are kept
	return recorded.Donors
}

func (p *pinTable) donorSize(r pinRecord) (size int64) {
	for _, donor := range p.donors(r) {
		size += donor.Size
	}
	return size
}

// restore reports whether an image was mounted before, and then puts its manifest back into the cache.
func (p *pinTable) restore(name string) bool {
	p.mu.Lock()
	r := p.byName[name]
	p.mu.Unlock()
	if r.Mounted {
		image.Keep(p.store, r.image, "")
	}
	return r.Mounted
}

// remove unpins an image.
func (p *pinTable) remove(name string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	before := p.sizeWith(origin.Image{}) + p.donorSize(p.byName[name])
	delete(p.byName, name)
	statefile.Remove[pinRecord](p.path(pinKey(name)))
	if err := p.store.Unpin(pinKey(name)); err != nil {
		return err
	}
	return p.free(before)
}

// trim unpins all but the lowest layers of an image.
func (p *pinTable) trim(name string, layers int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, ok := p.byName[name]
	if !ok || r.Layers == layers {
		return nil
	}
	before := p.sizeWith(origin.Image{}) + p.donorSize(r)
	r.Layers = layers
	if err := p.write(r); err != nil {
		return err
	}
	return p.free(before)
}

// free deletes as many cached bytes as have been unpinned since before, if the disk is filling up: kubelet then removes
// images to make room, and evicts pods if that frees nothing. The caller holds p.mu.
func (p *pinTable) free(before int64) error {
	unpinned := before - p.sizeWith(origin.Image{})
	if unpinned <= 0 || diskExcess(p.store, fullDisk) <= 0 {
		return nil
	}
	_, err := shrink(p.store, unpinned)
	return err
}

// get returns an image's record, or a zero one.
func (p *pinTable) get(name string) pinRecord {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byName[name]
}

func (p *pinTable) records() []pinRecord {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Values(p.byName))
}

func (p *pinTable) names() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.byName))
}
