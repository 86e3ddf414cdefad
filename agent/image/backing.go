package image

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// backing keeps copies of large files in the store, for the kernel or the server of a mount to read them from. A copy is named by the
// registry's digests of the layers it comes from and where in them it lies, so all images with the layer share it.
type backing struct {
	store  *store.Store
	layers []string // by layer: what offsets in it count in

	digests []ztoc.Digest        // by layer
	raw     map[int]ztoc.BlobRef // layers that need no copy, because their blob is the file
	sealRaw bool                 // no agent verifies those

	mu      sync.Mutex
	checked map[string]bool // unverified files that were found
	todo    []func()        // the checks of these, the first running
}

func newBacking(o Options, img rootfs.Image) *backing {
	b := &backing{store: o.Store, raw: map[int]ztoc.BlobRef{}, sealRaw: !o.Unclaimed, checked: map[string]bool{}}
	for i, l := range img.Layers {
		if l.Content.Format == ztoc.FormatRaw {
			b.raw[i] = l.Ref()
		}
		b.digests = append(b.digests, l.Digest)
		b.layers = append(b.layers, img.ContentKey(string(l.Digest)+" "+l.Form()))
	}
	return b
}

func (b *backing) key(content []lazyfs.ProfileRange) string {
	var s strings.Builder
	s.WriteString("backing 2")
	for _, c := range content {
		fmt.Fprintf(&s, "\n%s %d %d", b.layers[c.Layer], c.Start, c.End)
	}
	return store.BackingKey(b.digests[content[0].Layer], s.String())
}

// Any says whether there are copies of anything.
func (b *backing) Any() bool { return len(b.raw) > 0 || b.store.Any(store.KindBacking) }

// rawBlob returns the blob that is exactly content, if there is one.
func (b *backing) rawBlob(content []lazyfs.ProfileRange) (ztoc.BlobRef, bool) {
	c := content[0]
	ref, ok := b.raw[c.Layer]
	return ref, ok && len(content) == 1 && c.Start == 0 && c.End == ref.Size
}

// Open is the copy of content if it was written or checked since the host booted. Others are checked beside it, for the next
// mount.
func (b *backing) Open(content []lazyfs.ProfileRange) *os.File {
	key := b.key(content)
	if ref, ok := b.rawBlob(content); ok {
		f, err := b.store.OpenPlain(ref)
		if errors.Is(err, store.ErrUnchecked) && b.sealRaw {
			b.check(key, func() { seal(b.store, ref) })
		}
		return f
	}
	f, err := b.store.Spare(store.KindBacking, key)
	if errors.Is(err, store.ErrUnchecked) {
		b.check(key, func() { _ = b.store.Check(store.KindBacking, key) }) // what cannot be checked is not used
	}
	return f
}

// check runs the check of a file in the background, once, one at a time.
func (b *backing) check(key string, check func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.checked[key] {
		return
	}
	b.checked[key] = true
	b.todo = append(b.todo, check)
	if len(b.todo) > 1 {
		return // a goroutine is at it
	}
	go func() { // ends with the list or the process: closing an image does not wait for a disk
		b.mu.Lock()
		defer b.mu.Unlock()
		for ; len(b.todo) > 0; b.todo = b.todo[1:] {
			check := b.todo[0]
			b.mu.Unlock()
			lazyfs.AtIdle(func() { panics.Log(check) })
			b.mu.Lock()
		}
	}()
}

var errRaw = errors.New("a raw blob is not copied")

// Make keeps a copy where there is room to spare.
func (b *backing) Make(content []lazyfs.ProfileRange, size int64, write func(io.Writer) error) error {
	if _, ok := b.rawBlob(content); ok {
		return errRaw
	}
	return b.store.PutSpare(store.KindBacking, b.key(content), size, write)
}
