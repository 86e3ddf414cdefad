package store

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// An Image is the record of what belongs to an image, so that it can be listed, pinned and removed as one.
type Image struct {
	Key       string         `json:"key"`       // the digest of its manifest
	Reference string         `json:"reference"` // the most recently requested reference
	Blobs     []ztoc.BlobRef `json:"blobs"`     // its layers, derived ones too
	Files     []File         `json:"files"`     // its small files
	Created   time.Time      `json:"created"`   // time of the first PutImage, which fills it in

	// Aliases are the other references that the image was opened by, most recent first. PutImage fills them in.
	Aliases []string `json:"aliases,omitempty"`
	// Donors are layers of other images from which this one reads its unchanged files. They are kept with it.
	Donors []ztoc.BlobRef `json:"donors,omitempty"`
	// DonorRanges are the parts of each donor that hold those files.
	DonorRanges map[ztoc.Digest][]ztoc.Range `json:"donorRanges,omitempty"`
	// IndexDigest is the digest of the image for several platforms through which this one was last opened.
	IndexDigest ztoc.Digest `json:"indexDigest,omitempty"`
}

// maxAliases bounds the earlier references that a record remembers.
const maxAliases = 256

// inherit keeps the references of an earlier record, and the files that resolve them.
func (im *Image) inherit(old Image) {
	names := append([]string{old.Reference}, old.Aliases...)
	im.Aliases = slices.DeleteFunc(names, func(n string) bool { return n == im.Reference || n == "" })
	im.Aliases = im.Aliases[:min(len(im.Aliases), maxAliases)]
	im.Files = slices.Clone(im.Files)
	limit := len(im.Files) + 3*maxAliases // by tag, manifest digest and index digest
	for _, f := range old.Files {
		if f.Kind == KindRef && len(im.Files) < limit && !slices.Contains(im.Files, f) {
			im.Files = append(im.Files, f)
		}
	}
}

// A File names a small file.
type File struct {
	Kind Kind   `json:"kind"`
	Key  string `json:"key"`
}

// A Pin keeps blobs from being evicted or collected.
type Pin struct {
	Key   string        `json:"key"`
	Blobs []ztoc.Digest `json:"blobs"`
	// Reusing is the key of a recorded image. If it has donors and one of Blobs is incomplete, its small files and
	// DonorRanges are kept too.
	Reusing string `json:"reusing,omitempty"`
	// Files are small files that are kept too. They need not exist yet.
	Files []File `json:"files,omitempty"`
}

const maxRecord = 16 << 20 // bytes of an image or pin record

// PutImage records an image, replacing an earlier record of the same key.
func (s *Store) PutImage(im Image) error {
	if err := checkKey(im.Key); err != nil {
		return err
	}
	for _, b := range im.Blobs {
		if _, err := ztoc.ParseDigest(string(b.Digest)); err != nil {
			return err
		}
	}
	for _, f := range im.Files {
		if _, err := s.filePath(f.Kind, f.Key); err != nil {
			return err
		}
	}
	old, err := s.Image(im.Key)
	if err == nil && !old.Created.IsZero() {
		im.Created = old.Created
		im.IndexDigest = cmp.Or(im.IndexDigest, old.IndexDigest)
		im.inherit(old)
	}
	if im.Created.IsZero() {
		im.Created = time.Now().UTC()
	}
	line := imageLine(im)
	if line == imageLine(old) {
		line = ""
	}
	return s.putRecord(imagesDir, im.Key, line, im)
}

// Images returns the recorded images, sorted by key.
func (s *Store) Images() ([]Image, error) {
	return readRecords(s, imagesDir, func(im Image) string { return im.Key })
}

// Pin keeps an image's blobs and, if it is recorded under the same key, its small files, until Unpin. It
// survives restarts.
func (s *Store) Pin(key string, blobs []ztoc.Digest) error {
	return s.PutPin(Pin{Key: key, Blobs: blobs})
}

// PutPin is like Pin, but takes a complete record.
func (s *Store) PutPin(p Pin) error {
	if err := checkKey(p.Key); err != nil {
		return err
	}
	for _, d := range p.Blobs {
		if _, err := ztoc.ParseDigest(string(d)); err != nil {
			return err
		}
	}
	return s.putRecord(pinsDir, p.Key, "", p)
}

// Unpin removes a pin. A missing pin is not an error.
func (s *Store) Unpin(key string) error {
	if err := checkKey(key); err != nil {
		return err
	}
	_, err := s.removeCounted(s.path(pinsDir, key))
	return err
}

// Pins returns all pins, sorted by key.
func (s *Store) Pins() ([]Pin, error) {
	return readRecords(s, pinsDir, func(p Pin) string { return p.Key })
}

// HasPins reports whether the store in dir, which may be another user's, has a pin. It opens no file of that store.
func HasPins(dir string) bool {
	pins, err := os.OpenFile(filepath.Join(dir, pinsDir), os.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return false
	}
	defer pins.Close()
	names, _ := pins.Readdirnames(1)
	return len(names) > 0
}

// putRecord writes a record, and adds line to the inventory.
func (s *Store) putRecord(dir, key, line string, v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return s.putFile(s.path(dir, key), "", line, maxRecord, func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	})
}

func readRecord[T any](path string) (v T, err error) {
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return v, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, maxRecord))
	if err != nil {
		return v, err
	}
	if err := json.Unmarshal(b, &v); err != nil {
		return v, fmt.Errorf("%w: %s: %w", errDamaged, path, err)
	}
	return v, nil
}

// errDamaged means that a record's file cannot be parsed.
var errDamaged = errors.New("damaged")

// readRecords reads every record in a directory. It removes damaged records, which a power loss can leave behind, so
// that they do not block the others. A failed read is an error, because the blobs and files that the record refers to
// would otherwise look unused.
func readRecords[T any](s *Store, dir string, key func(T) string) ([]T, error) {
	names, err := os.ReadDir(s.path(dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var out []T
	for _, n := range names {
		v, err := readRecord[T](s.path(dir, n.Name()))
		switch {
		case err == nil && key(v) == n.Name():
			out = append(out, v)
		case errors.Is(err, fs.ErrNotExist):
		case err != nil && !errors.Is(err, errDamaged) && n.Type().IsRegular():
			return nil, err
		case isRecordName(n.Name()):
			s.log.Warn("muster: removing a damaged record from the cache", "path", s.path(dir, n.Name()), "cause", err)
			s.removeCounted(s.path(dir, n.Name())) // if this fails, the next call tries again
		}
	}
	return out, nil
}

// An itemSet is a set of blobs and small files.
type itemSet struct {
	blobs map[ztoc.Digest]bool
	files map[File]bool
	parts map[ztoc.Digest][]ztoc.Range // ranges of donor layers; ignored by the methods has and uses
	// records are the keys of the images that pins name.
	records map[string]bool
}

func newItemSet() itemSet {
	return itemSet{map[ztoc.Digest]bool{}, map[File]bool{}, map[ztoc.Digest][]ztoc.Range{}, map[string]bool{}}
}

func (t itemSet) add(im Image) {
	for _, b := range slices.Concat(im.Blobs, im.Donors) {
		t.blobs[b.Digest] = true
	}
	for _, f := range im.Files {
		t.files[f] = true
	}
}

// addReused adds what an image needs, besides its own blobs, to read files from its donors.
func (t itemSet) addReused(im Image) {
	t.add(Image{Files: im.Files})
	for _, b := range im.Donors {
		ranges := im.DonorRanges[b.Digest]
		if ranges == nil {
			ranges = []ztoc.Range{{End: b.Size}}
		}
		t.parts[b.Digest] = append(t.parts[b.Digest], ranges...)
	}
}

func (t itemSet) has(it item) bool {
	if it.kind == "" {
		return t.blobs[it.ref.Digest]
	}
	return t.files[File{it.kind, it.key}]
}

// uses reports whether t contains the item, or the blob that the item was copied from (see BackingKey).
func (t itemSet) uses(it item) bool {
	return t.has(it) || t.blobs[it.layer()]
}

// layer returns the digest of a blob, or of the blob that a copy was made from. It is empty for other items.
func (it item) layer() ztoc.Digest {
	of, _, ok := strings.Cut(it.key, "-")
	if isCopy := it.kind == KindBacking || it.kind == kindStamp; isCopy && ok {
		return ztoc.Digest("sha256:" + of)
	}
	return it.ref.Digest
}

// pinned returns everything that pins protect from eviction.
func (s *Store) pinned() (itemSet, error) {
	keep := newItemSet()
	pins, err := s.Pins()
	if err != nil {
		return keep, fmt.Errorf("list pinned images: %w", err)
	}
	for _, p := range pins {
		for _, d := range p.Blobs {
			keep.blobs[d] = true
		}
		keep.add(Image{Files: p.Files})
		for _, key := range []string{p.Key, p.Reusing} {
			if checkKey(key) != nil {
				continue
			}
			keep.records[key] = true
			switch im, err := s.Image(key); {
			case err == nil && key == p.Key:
				keep.add(im)
			case err == nil && len(im.Donors) > 0 && s.lacksPinned(p, im):
				keep.addReused(im)
			case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, errDamaged):
				return keep, fmt.Errorf("list pinned images: %w", err)
			}
		}
	}
	maps.DeleteFunc(keep.files, func(f File, _ bool) bool { return f.Kind == KindWarm }) // they only save time
	return keep, nil
}

// lacksPinned reports whether one of an image's blobs is pinned and incomplete.
func (s *Store) lacksPinned(p Pin, im Image) bool {
	return slices.ContainsFunc(im.Blobs, func(b ztoc.BlobRef) bool { return slices.Contains(p.Blobs, b.Digest) && s.Present(b) < b.Size })
}

// referenced returns everything that images and pins refer to.
func (s *Store) referenced() (itemSet, error) {
	keep, err := s.pinned()
	if err != nil {
		return keep, err
	}
	images, err := s.Images()
	if err != nil {
		return keep, fmt.Errorf("list the blobs of cached images: %w", err)
	}
	for _, im := range images {
		keep.add(im)
	}
	return keep, nil
}

// GCOptions control what GC removes.
type GCOptions struct {
	// Grace is how long unreferenced blobs and files are kept after their last use. If it is too short, GC removes data
	// that a running pull has not recorded yet.
	Grace time.Duration
	// Target is the usage to reach, in bytes, if necessary by evicting recorded images. Zero means the quota.
	Target int64
	// Manual says that a person has asked for this, so it does not count in Activity.
	Manual bool
}

// DefaultGrace is the default for GCOptions.Grace.
const DefaultGrace = time.Hour

// refAndProfileGrace is the minimum grace period for references and profiles. They take only a few KB, and are useful
// if the image is pulled again.
const refAndProfileGrace = 90 * 24 * time.Hour

// GCReport is what GC did.
type GCReport struct {
	Temp  int   // temporary files of dead processes removed
	Files int   // blobs and small files removed
	Freed int64 // bytes of allocated blocks
	Used  int64 // bytes in use afterwards
}

// GC removes the temporary files of dead processes, and unreferenced blobs and files whose grace period has expired. It
// then evicts down to the target, and removes the records of evicted images. The zero GCOptions select the defaults.
func (s *Store) GC(o GCOptions) (GCReport, error) {
	var r GCReport
	if o.Grace == 0 {
		o.Grace = DefaultGrace
	}
	if o.Target <= 0 || o.Target > s.Quota() {
		o.Target = s.Quota()
	}
	if err := s.lock.lock(); err != nil {
		return r, err
	}
	defer s.lock.unlock()
	s.manualGC.Store(o.Manual)
	defer s.manualGC.Store(false)
	start := s.scan()
	r.Temp = s.sweepTemp()
	keep, err := s.referenced()
	if err != nil {
		return r, err
	}
	for _, it := range s.recount().items {
		grace := o.Grace
		if it.kind == KindRef || it.kind == KindProfile {
			grace = max(grace, refAndProfileGrace)
		}
		if !keep.uses(it) && time.Since(it.used) > grace {
			s.unlinkIdle(it)
		}
	}
	s.evict(o.Target, o.Target)
	s.forgetEvicted(s.scan().items, func(im Image) bool { // a pull may record its image before the first layer
		record, _ := statItem(s.path(imagesDir, im.Key))
		return time.Since(record.used) > o.Grace
	})
	s.lockedItems() // removes outdated marks
	end := s.recount()
	r.Files = max(0, len(start.items)-len(end.items))
	r.Used = end.total
	r.Freed = max(0, start.total-end.total)
	return r, nil
}

// ImageInfo is an image as List shows it.
type ImageInfo struct {
	Image
	Pinned  bool      `json:"pinned"`
	InUse   bool      `json:"in_use"`   // some process has it open, and not just layers that it shares
	Size    int64     `json:"size"`     // full size of its blobs, in bytes
	Present int64     `json:"present"`  // the part of Size that is cached
	Alloc   int64     `json:"alloc"`    // bytes of disk taken by its blobs and files, shared ones too
	Unique  int64     `json:"unique"`   // the part of Alloc that Remove would free
	Used    time.Time `json:"last_use"` // latest use of any of its blobs or files
}

// Usage is how full a store is, in bytes.
type Usage struct {
	Used  int64 `json:"used"` // allocated blocks of everything
	Quota int64 `json:"quota"`
	Free  int64 `json:"free"` // free space on the underlying file system
	// Type is the type of the underlying file system. Memory is true if it keeps files in RAM.
	Type   string `json:"type"`
	Memory bool   `json:"memory"`
	Blobs  int    `json:"blobs"`
	Files  int    `json:"files"`
	// Loose is the size of the blobs and files that no recorded image refers to.
	Loose int64 `json:"loose"`
}

// Usage scans the store and returns its space usage. Used needs no scan.
func (s *Store) Usage() (Usage, error) {
	c := s.scan()
	u := Usage{Used: c.total, Quota: s.Quota(), Type: s.fs.Type, Memory: s.fs.Memory}
	keep, err := s.referenced()
	if err != nil {
		return u, err
	}
	for _, it := range s.unlinkedItems() {
		u.Used += it.alloc
		u.Blobs++
	}
	for _, it := range c.items {
		if it.kind == "" {
			u.Blobs++
		} else {
			u.Files++
		}
		if !keep.uses(it) {
			u.Loose += it.alloc
		}
	}
	var st unix.Statfs_t
	if err := unix.Statfs(s.dir, &st); err != nil {
		return u, fmt.Errorf("%s: %w", s.dir, err)
	}
	u.Free = int64(st.Bavail) * st.Bsize
	return u, nil
}

// List returns the recorded images and their space usage, least recently used first.
func (s *Store) List() ([]ImageInfo, error) {
	images, err := s.Images()
	if err != nil {
		return nil, err
	}
	pins, err := s.Pins()
	if err != nil {
		return nil, err
	}
	out, open := make([]ImageInfo, len(images)), make([]openItems, len(images))
	pinned, ofLayer, ofFile := map[string]bool{}, map[ztoc.Digest][]int{}, map[File][]int{}
	for _, p := range pins {
		pinned[p.Key] = true
	}
	for i, im := range images {
		out[i] = ImageInfo{Image: im, Pinned: pinned[im.Key]}
		for _, b := range im.Blobs {
			out[i].Size += b.Size
		}
		for _, b := range slices.Concat(im.Blobs, im.Donors) {
			ofLayer[b.Digest] = append(ofLayer[b.Digest], i)
		}
		for _, f := range im.Files {
			ofFile[f] = append(ofFile[f], i)
		}
	}
	for _, it := range slices.Concat(s.scan().items, s.unlinkedItems()) {
		owners := slices.Concat(ofLayer[it.layer()], ofFile[File{it.kind, it.key}])
		slices.Sort(owners)
		owners = slices.Compact(owners)
		var present int64
		inUse := it.kind == KindTable && it.test(isInUse)
		if it.kind == "" && len(owners) > 0 {
			inUse = it.isOpenBlob()
			present = s.Present(it.ref)
		}
		for _, i := range owners {
			out[i].count(it, present, len(owners) == 1)
			if inUse {
				open[i] = append(open[i], it.path)
			}
		}
	}
	for i := range out {
		out[i].InUse = open[i].inUse(open)
	}
	slices.SortStableFunc(out, func(a, b ImageInfo) int {
		if c := a.Used.Compare(b.Used); c != 0 {
			return c
		}
		return strings.Compare(a.Key, b.Key)
	})
	return out, nil
}

// Present returns the cached bytes of a blob. It does not count as a use.
func (s *Store) Present(ref ztoc.BlobRef) int64 {
	if checkRef(ref) != nil {
		return 0
	}
	f, err := s.openFile(blobName(ref), ref, false)
	if err != nil {
		return 0
	}
	defer f.unmap() // errors are harmless: nothing was written through the mapping
	return (&Blob{file: f}).Present()
}

// count adds one of the image's blobs or files.
func (info *ImageInfo) count(it item, present int64, unique bool) {
	info.Alloc += it.alloc
	if it.used.After(info.Used) {
		info.Used = it.used
	}
	if !slices.Contains(info.Donors, it.ref) {
		info.Present += present
	}
	if unique {
		info.Unique += it.alloc
	}
}
