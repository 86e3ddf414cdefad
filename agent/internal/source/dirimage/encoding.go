package dirimage

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"fmt"
	"io"
	"path"
	"strings"
	"sync"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// A listing is encoded as a deflate stream of the following, with the varints of encoding/binary:
//
//	root, number of layers, then for each layer and for the rest: number of entries, entries
//
// An entry is its name, link and source, then its size, modification time, inode number, change time, mode, UID, GID,
// link count and device number. Each is relative to the same field of the previous entry: a string is the length of the
// shared prefix, the length of the remainder and the remainder, and a number is the difference. If the mode has
// sparseBit, the number of holes follows, and for each its distance from the previous one and its length.

const sparseBit = 1 << 16

// Encode returns the compressed listing, and the digest of the uncompressed one.
func (l *Listing) Encode() ([]byte, ztoc.Digest, error) {
	b := l.encode()
	var packed bytes.Buffer
	w, _ := flate.NewWriter(&packed, flate.BestSpeed) // the level is valid, and a Buffer does not fail
	_, _ = w.Write(b)
	_ = w.Close()
	if len(b) > maxDecoded || packed.Len() > maxEncoded {
		return nil, "", fmt.Errorf("%w: the list of its files takes more than %d MiB", ztoc.ErrTooLarge, maxEncoded>>20)
	}
	return packed.Bytes(), ztoc.DigestOf(b), nil
}

// State returns a digest of the listing that also covers what Encode leaves out: the mounts of its files.
func (l *Listing) State() ztoc.Digest {
	b, mount := l.encode(), ""
	for _, files := range l.Layers {
		for i := range files {
			b, mount = appendString(b, files[i].Mount.ID, mount), files[i].Mount.ID
		}
	}
	return ztoc.DigestOf(b)
}

func (l *Listing) encode() []byte {
	b := appendString(nil, l.Root, "")
	b = binary.AppendUvarint(b, uint64(len(l.Layers)))
	var prev Entry
	for i := range len(l.Layers) + 1 {
		entries := l.Rest
		if i < len(l.Layers) {
			entries = l.Layers[i]
		}
		b = binary.AppendUvarint(b, uint64(len(entries)))
		for _, e := range entries {
			b, prev = appendEntry(b, &e, &prev), e
		}
	}
	return b
}

func (e *Entry) numbers() [9]int64 {
	mode := int64(e.Mode)
	if len(e.Holes) > 0 {
		mode |= sparseBit
	}
	return [...]int64{
		e.Size, e.ModTime, int64(e.Number), e.ChangeTime, mode, int64(e.UID), int64(e.GID), int64(e.Links), int64(e.Rdev),
	}
}

func (e *Entry) setNumbers(n [9]int64) {
	e.Size, e.ModTime, e.Number, e.ChangeTime = n[0], n[1], uint64(n[2]), n[3]
	e.Mode, e.UID, e.GID, e.Links, e.Rdev = uint32(n[4])&^sparseBit, uint32(n[5]), uint32(n[6]), uint32(n[7]), uint64(n[8])
}

func appendEntry(b []byte, e, prev *Entry) []byte {
	b = appendString(b, e.Name, prev.Name)
	b = appendString(b, e.Link, prev.Link)
	b = appendString(b, e.Source, prev.Source)
	before := prev.numbers()
	for i, n := range e.numbers() {
		b = binary.AppendVarint(b, n-before[i])
	}
	if len(e.Holes) > 0 {
		b = binary.AppendUvarint(b, uint64(len(e.Holes)))
	}
	var at int64
	for _, hole := range e.Holes {
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(hole.Start-at)), uint64(hole.Len()))
		at = hole.End
	}
	return b
}

func appendString(b []byte, s, prev string) []byte {
	shared := 0
	for shared < min(len(s), len(prev)) && s[shared] == prev[shared] {
		shared++
	}
	b = binary.AppendUvarint(b, uint64(shared))
	b = binary.AppendUvarint(b, uint64(len(s)-shared))
	return append(b, s[shared:]...)
}

// An Encoded is a listing that is decoded on first use: most nodes of a job only pass it on.
type Encoded struct {
	Digest ztoc.Digest
	Decode func() (*Listing, error)
}

// NewEncoded takes the results of Encode, which are not trusted, and the sizes that the layers must have.
func NewEncoded(packed []byte, digest ztoc.Digest, sizes []int64) *Encoded {
	return &Encoded{digest, sync.OnceValues(func() (*Listing, error) {
		b, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(packed)), maxDecoded))
		if err != nil || ztoc.DigestOf(b) != digest {
			return nil, fmt.Errorf("%w: the list of its files", ztoc.ErrMismatch)
		}
		l, ok := decode(b)
		ok = ok && len(l.Layers) == len(sizes)
		for i := 0; ok && i < len(sizes); i++ {
			ok = l.LayerSize(i) == sizes[i]
		}
		if !ok {
			return nil, fmt.Errorf("%w list of its files", ztoc.ErrInvalid)
		}
		return l, nil
	})}
}

// A decoder stays failed after an error, and then returns zeros.
type decoder struct {
	b       []byte
	failed  bool
	prev    Entry
	entries int
	strings int // bytes, with the holes
	size    int64
}

func decode(b []byte) (*Listing, bool) {
	d := &decoder{b: b}
	l := &Listing{Root: d.string("")}
	for range d.count(maxAlone + maxPacks) {
		l.Layers = append(l.Layers, d.list(true))
	}
	l.Rest = d.list(false)
	return l, !d.failed && len(d.b) == 0 && len(l.Layers) > 0 && path.IsAbs(l.Root)
}

func (d *decoder) require(ok bool) {
	if !ok {
		d.failed, d.b = true, nil
	}
}

func (d *decoder) count(limit int) int {
	v, n := binary.Uvarint(d.b)
	d.require(n > 0 && v <= uint64(limit))
	if d.failed {
		return 0
	}
	d.b = d.b[n:]
	return int(v)
}

func (d *decoder) string(prev string) string {
	shared := d.count(len(prev))
	n := d.count(maxPath - shared)
	d.strings += shared + n
	d.require(n <= len(d.b) && d.strings <= maxDecoded)
	if d.failed {
		return ""
	}
	s := prev[:shared] + string(d.b[:n])
	d.b = d.b[n:]
	return s
}

func (d *decoder) list(withData bool) (entries []Entry) {
	n := d.count(MaxEntries + 1 - d.entries) // and the root
	d.entries += n
	for ; n > 0 && !d.failed; n-- {
		e := d.entry()
		_, known := entryTypes[e.Type()]
		d.require(known && e.hasData() == withData && e.Size >= 0 && e.dataSize() <= MaxSize-d.size)
		d.require(isClean(e.Name) && (e.Source == "" || path.IsAbs(e.Source) && e.Type() == syscall.S_IFREG))
		entries, d.prev, d.size = append(entries, e), e, d.size+e.dataSize()
	}
	return entries
}

func (d *decoder) entry() (e Entry) {
	e.Name, e.Link, e.Source = d.string(d.prev.Name), d.string(d.prev.Link), d.string(d.prev.Source)
	numbers := d.prev.numbers()
	for i := range numbers {
		v, n := binary.Varint(d.b)
		d.require(n > 0)
		if d.failed {
			return e
		}
		numbers[i], d.b = numbers[i]+v, d.b[n:]
	}
	e.setNumbers(numbers)
	if numbers[4]&sparseBit != 0 {
		d.require(e.Type() == syscall.S_IFREG && e.Link == "" && e.Size > 0)
		e.Holes = d.holes(int(e.Size))
	}
	return e
}

func (d *decoder) holes(size int) (holes []ztoc.Range) {
	n, at := d.count(userfile.MaxHoles), 0
	d.strings += 16 * n
	d.require(n > 0 && d.strings <= maxDecoded)
	for ; n > 0 && !d.failed; n-- {
		start := at + d.count(size-at)
		at = start + d.count(size-start)
		holes = append(holes, ztoc.Range{Start: int64(start), End: int64(at)})
	}
	return holes
}

// isClean is fs.ValidPath without the demand for UTF-8.
func isClean(name string) bool {
	return name == path.Clean(name) && !path.IsAbs(name) && name != ".." && !strings.HasPrefix(name, "../")
}
