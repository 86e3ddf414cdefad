package lazyfs

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"os"
	"slices"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// The warm file holds the decompressed bytes of a profile in order, so that the next start of the same program reads
// them sequentially from disk instead of decompressing spans. The format is little endian:
//
//	header   "\x89mwarm\r\n", version uint32, zeros up to 4096 bytes
//	data     the pieces, concatenated
//	index    of each piece: layer uint32, length uint32, offset in the inflated layer uint64, 32 bytes of checksum
//	footer   number of pieces uint64, SHA-256 over the digests of the image's layers, SHA-256 of the index and the
//	         footer before this field, "\x89mwarm\r\n"
//
// A piece has at most WarmPiece bytes. It is checked on every read, so the file needs no other protection: a corrupt
// piece only costs the decompression that it would have saved. The checksum is a CRC-32C followed by zeros. It is
// stored with the data, so it detects only accidental damage. A file of another version is written anew.
const (
	warmMagic   = "\x89mwarm\r\n"
	warmVersion = 2
	warmHeader  = 4096
	warmEntry   = 16 + sha256.Size
	warmFooter  = 8 + 2*sha256.Size + len(warmMagic)

	// WarmPiece is the maximum size of a piece. It equals the kernel's request size for sequential reads.
	WarmPiece = 128 << 10

	warmGrowth = 1 << 20 // minimum number of new bytes for which a warm file is rewritten

	maxWarmPieces = MaxProfileRanges + MaxProfileBytes/WarmPiece
)

// ErrWarm says that a file is not a warm file of these layers.
var ErrWarm = errors.New("not a warm file of this image")

type warmPiece struct {
	layer int
	off   int64 // in the inflated layer
	n     int
	at    int64 // in the file
	sum   [sha256.Size]byte
}

type warm struct {
	f       *os.File
	pieces  []warmPiece
	byLayer [][]int // sorted by offset
	corrupt []atomic.Bool
	end     int64 // of the data
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func pieceSum(b []byte) (sum [sha256.Size]byte) {
	binary.LittleEndian.PutUint32(sum[:], crc32.Checksum(b, castagnoli))
	return sum
}

// layersSum returns the hash that ties a warm file to an image's layers.
func layersSum(layers []Layer) [sha256.Size]byte {
	h := sha256.New()
	for _, l := range layers {
		if !l.Generated {
			io.WriteString(h, string(l.Ref.Digest)+"\n")
		}
	}
	return [sha256.Size]byte(h.Sum(nil))
}

// WriteWarm writes the warm file of p to w. It needs no server: it reads from blobs at prefetch priority and
// decompresses one span at a time in the calling goroutine. It caches a few spans, because profiles revisit them.
func WriteWarm(ctx context.Context, w io.Writer, layers []Layer, blobs Blobs, p Profile) error {
	return writeWarm(ctx, w, layers, newSources(layers, blobs, nil), nil, p)
}

// writeWarm writes the pieces of old, which keep their indexes, followed by the parts of p that old lacks.
func writeWarm(ctx context.Context, w io.Writer, layers []Layer, from *sources, old *warm, p Profile) error {
	in := &layerReader{from: from, budget: 16 << 20}
	out, err := newWarmWriter(w)
	if err != nil {
		return err
	}
	buf := make([]byte, 0, WarmPiece)
	for i := range old.len() {
		x := old.pieces[i]
		buf = buf[:x.n]
		if err := old.read(buf, i); err != nil {
			return err
		}
		if err := out.add(x.layer, x.off, buf); err != nil {
			return err
		}
	}
	var valid Profile
	for _, r := range p.Ranges {
		if r.Layer >= 0 && r.Layer < len(layers) && !layers[r.Layer].Generated {
			r.End = min(r.End, inflatedSize(layers[r.Layer]))
			valid.Ranges = append(valid.Ranges, r)
		}
	}
	for _, r := range old.without(valid.Merge().Beginning()).Ranges { // Merge removes overlaps
		for at := r.Start; at < r.End; at += int64(len(buf)) {
			buf = buf[:min(r.End-at, WarmPiece)]
			if err := in.read(ctx, r.Layer, at, buf); err != nil {
				return fmt.Errorf("warm file: %w", err)
			}
			if err := out.add(r.Layer, at, buf); err != nil {
				return err
			}
		}
	}
	return out.end(layers)
}

// A warmWriter writes a warm file piece by piece.
type warmWriter struct {
	w     *bufio.Writer
	index []byte
}

func newWarmWriter(w io.Writer) (*warmWriter, error) {
	head := make([]byte, warmHeader)
	copy(head, warmMagic)
	binary.LittleEndian.PutUint32(head[len(warmMagic):], warmVersion)
	// The buffer aligns the writes, which lets the kernel cache the file in large folios at half the CPU time.
	x := &warmWriter{w: bufio.NewWriterSize(w, 2*WarmPiece)}
	_, err := x.w.Write(head)
	return x, err
}

// add appends a piece of at most WarmPiece bytes. It does nothing if the file is full.
func (x *warmWriter) add(layer int, off int64, b []byte) error {
	if len(x.index) >= maxWarmPieces*warmEntry {
		return nil
	}
	if _, err := x.w.Write(b); err != nil {
		return err
	}
	sum := pieceSum(b)
	x.index = binary.LittleEndian.AppendUint32(x.index, uint32(layer))
	x.index = binary.LittleEndian.AppendUint32(x.index, uint32(len(b)))
	x.index = binary.LittleEndian.AppendUint64(x.index, uint64(off))
	x.index = append(x.index, sum[:]...)
	return nil
}

func (x *warmWriter) end(layers []Layer) error {
	imageSum := layersSum(layers)
	tail := binary.LittleEndian.AppendUint64(x.index, uint64(len(x.index)/warmEntry))
	tail = append(tail, imageSum[:]...)
	sum := sha256.Sum256(tail)
	tail = append(append(tail, sum[:]...), warmMagic...)
	if _, err := x.w.Write(tail); err != nil {
		return err
	}
	return x.w.Flush()
}

// A layerReader reads decompressed layers through a small LRU cache of spans.
type layerReader struct {
	from   *sources
	budget int          // limit on held
	held   int          // bytes in spans
	spans  []cachedSpan // least recently used first
}

// LayerReader returns a function that reads and verifies decompressed layers without a server. It keeps the last span, and
// is for one goroutine.
func (c Config) LayerReader() func(ctx context.Context, layer int, off int64, p []byte) error {
	return (&layerReader{from: newSources(c.Layers, c.Blobs, c.Reuse)}).read
}

type cachedSpan struct {
	id  unitID
	buf []byte
}

func (in *layerReader) read(ctx context.Context, layer int, off int64, p []byte) error {
	for len(p) > 0 {
		id, lo, have := in.from.locate(layer, off)
		if id == zeroUnit {
			return fmt.Errorf("layer %d has no byte %d", layer, off)
		}
		b, err := in.span(ctx, id)
		if err != nil && in.from.of(id).donor && ctx.Err() == nil {
			in.from.abandon(id)
			continue
		}
		if err != nil {
			return err
		}
		n := copy(p, b[lo:lo+have])
		p, off = p[n:], off+int64(n)
	}
	return nil
}

func (in *layerReader) span(ctx context.Context, id unitID) ([]byte, error) {
	if at := slices.IndexFunc(in.spans, func(s cachedSpan) bool { return s.id == id }); at >= 0 {
		s := in.spans[at]
		in.spans = append(slices.Delete(in.spans, at, at+1), s)
		return s.buf, nil
	}
	from, i := in.from.of(id), id.index()
	span := from.ztoc.Span(i)
	packed := make([]byte, span.Blob.Len())
	buf := make([]byte, span.Out.Len())
	for try := 0; ; try++ {
		if err := from.blobs.ReadAt(ctx, from.ref, packed, span.Blob.Start, ztoc.Prefetch); err != nil {
			return nil, err
		}
		err := from.ztoc.Inflate(buf, i, packed)
		if err == nil {
			break
		}
		if !errors.Is(err, ztoc.ErrMismatch) {
			return nil, err
		}
		if e := from.blobs.Reject(from.ref, span.Blob, err); e != nil || from.donor || try == maxRejects {
			return nil, errors.Join(e, err)
		}
	}
	in.spans = append(in.spans, cachedSpan{id, buf})
	for in.held += len(buf); in.held > in.budget && len(in.spans) > 1; {
		in.held -= len(in.spans[0].buf)
		in.spans = slices.Delete(in.spans, 0, 1)
	}
	return buf, nil
}

func openWarm(f *os.File, layers []Layer) (*warm, error) {
	st, err := f.Stat()
	if err != nil {
		return nil, err
	}
	bad := func(why string) error { return fmt.Errorf("%w: %s", ErrWarm, why) }
	size := st.Size()
	if size < int64(warmHeader+warmFooter) {
		return nil, bad("too short")
	}
	head, foot := make([]byte, len(warmMagic)+4), make([]byte, warmFooter)
	if _, err := f.ReadAt(head, 0); err != nil {
		return nil, err
	}
	if _, err := f.ReadAt(foot, size-int64(warmFooter)); err != nil {
		return nil, err
	}
	if string(head[:len(warmMagic)]) != warmMagic || string(foot[warmFooter-len(warmMagic):]) != warmMagic {
		return nil, bad("bad magic number")
	}
	version := binary.LittleEndian.Uint32(head[len(warmMagic):])
	if version != warmVersion {
		return nil, bad(fmt.Sprintf("version %d", version))
	}
	if sum := layersSum(layers); !bytes.Equal(foot[8:8+sha256.Size], sum[:]) {
		return nil, bad("other layers")
	}
	n := binary.LittleEndian.Uint64(foot)
	if n > maxWarmPieces || int64(n)*warmEntry > size-int64(warmHeader+warmFooter) {
		return nil, bad(fmt.Sprintf("%d pieces", n))
	}
	w := &warm{f: f, pieces: make([]warmPiece, n), byLayer: make([][]int, len(layers)), corrupt: make([]atomic.Bool, n)}
	index := make([]byte, int64(n)*warmEntry, int(n)*warmEntry+warmFooter)
	if _, err := f.ReadAt(index, size-int64(warmFooter)-int64(len(index))); err != nil && len(index) > 0 {
		return nil, err
	}
	sum := sha256.Sum256(append(index, foot[:8+sha256.Size]...))
	if !bytes.Equal(sum[:], foot[8+sha256.Size:8+2*sha256.Size]) {
		return nil, bad("its index is damaged")
	}
	w.end = warmHeader
	for i := range w.pieces {
		e := index[i*warmEntry:]
		p := warmPiece{
			layer: int(binary.LittleEndian.Uint32(e)),
			n:     int(binary.LittleEndian.Uint32(e[4:])),
			off:   int64(binary.LittleEndian.Uint64(e[8:])),
			at:    w.end,
			sum:   [sha256.Size]byte(e[16:]),
		}
		if p.layer >= len(layers) || p.n == 0 || p.n > WarmPiece || p.off < 0 || p.off > maxInflated {
			return nil, bad(fmt.Sprintf("piece %d is invalid", i))
		}
		w.pieces[i] = p
		w.end += int64(p.n)
		w.byLayer[p.layer] = append(w.byLayer[p.layer], i)
	}
	if w.end != size-int64(warmFooter)-int64(len(index)) {
		return nil, bad("its index does not match its data")
	}
	for _, l := range w.byLayer {
		slices.SortFunc(l, func(a, b int) int { return cmp.Compare(w.pieces[a].off, w.pieces[b].off) })
		for i := 1; i < len(l); i++ {
			if a := w.pieces[l[i-1]]; a.off+int64(a.n) > w.pieces[l[i]].off {
				return nil, bad("its pieces overlap")
			}
		}
	}
	return w, nil
}

// find returns the piece that holds byte off of a layer, the byte's offset in it, and the number of bytes from there to
// its end. If no intact piece holds the byte, piece is -1 and have is the length of the gap.
func (w *warm) find(layer int, off int64) (piece int, lo, have int64) {
	if w == nil {
		return -1, 0, math.MaxInt64 - off
	}
	l := w.byLayer[layer]
	i, _ := slices.BinarySearchFunc(l, off, func(piece int, off int64) int {
		if p := &w.pieces[piece]; p.off+int64(p.n) <= off {
			return -1
		}
		return 1
	})
	if i == len(l) {
		return -1, 0, math.MaxInt64 - off
	}
	p := &w.pieces[l[i]]
	switch {
	case p.off > off:
		return -1, 0, p.off - off
	case w.corrupt[l[i]].Load():
		return -1, 0, p.off + int64(p.n) - off
	}
	return l[i], off - p.off, p.off + int64(p.n) - off
}

func (w *warm) size(piece int) int64 { return int64(w.pieces[piece].n) }

// bytes returns the total size of the pieces.
func (w *warm) bytes() int64 {
	if w == nil {
		return 0
	}
	return w.end - warmHeader
}

func (w *warm) len() int {
	if w == nil {
		return 0
	}
	return len(w.pieces)
}

// without returns the parts of p that w does not hold.
func (w *warm) without(p Profile) (out Profile) {
	for _, r := range p.Ranges {
		for at := r.Start; at < r.End; {
			piece, _, n := w.find(r.Layer, at)
			end := min(at+n, r.End)
			if piece < 0 {
				out.Ranges = append(out.Ranges, ProfileRange{r.Layer, at, end})
			}
			at = end
		}
	}
	return out
}

// read reads and verifies a piece. On failure it marks the piece corrupt, so that find no longer returns it.
func (w *warm) read(p []byte, piece int) error {
	m := &w.pieces[piece]
	_, err := w.f.ReadAt(p, m.at)
	if err == nil && pieceSum(p) != m.sum {
		err = errors.New("it does not match its checksum")
	}
	if err != nil {
		w.corrupt[piece].Store(true)
		return fmt.Errorf("piece %d at %d: %w", piece, m.at, err)
	}
	return nil
}

// advise asks the kernel to read the file ahead, which it does in the background.
func (w *warm) advise() {
	if w == nil {
		return
	}
	const step = 4 << 20
	for at := int64(0); at < w.end; at += step {
		_ = unix.Fadvise(int(w.f.Fd()), at, step, unix.FADV_WILLNEED)
	}
}

// useWarm switches reads to the new warm file f. If f is nil or invalid, it logs any unexpected error.
func (s *Server) useWarm(f *os.File, err error) {
	if f != nil {
		var w *warm
		if w, err = openWarm(f, s.layers); err == nil {
			s.warm.Store(w) // the garbage collector closes the old file
			return
		}
		_ = f.Close()
	}
	wasEvicted := errors.Is(err, io.EOF) || errors.Is(err, os.ErrNotExist) // the earlier file while it was being copied, or the new one
	if err != nil && !errors.Is(err, errNotKept) && !wasEvicted {
		s.log.Warn("cannot cache the startup data", "error", err)
	}
}

// growWarm writes a larger warm file if later programs have read much data that it lacks. This happens because all
// containers of an image share one mount.
func (s *Server) growWarm(ctx context.Context) {
	old := s.warm.Load()
	p := old.without(s.capture.laterReads())
	if n := p.Bytes(); n < max(warmGrowth, old.bytes()/8) || s.stats.warmBad.Load() > 0 || !s.allLocal(p.Ranges) {
		return
	}
	AtIdle(func() {
		f, err := s.cfg.KeepWarm(func(w io.Writer) error {
			return writeWarm(ctx, yieldingWriter{ctx, s, w}, s.layers, s.spans, old, p)
		})
		if err == nil || ctx.Err() == nil { // an error during shutdown is not logged
			s.useWarm(f, err)
		}
	})
}

// readLayer fills p from offset off of a decompressed layer. It loads missing units at the lowest priority.
func (s *Server) readLayer(ctx context.Context, layer int, off int64, p []byte) error {
	for len(p) > 0 {
		id, lo, have := s.locate(layer, off)
		if id == zeroUnit {
			return fmt.Errorf("layer %d has no byte %d", layer, off)
		}
		u, err := s.acquire(ctx, id)
		if errors.Is(err, errReplan) {
			continue // locate does not return the failed unit again
		}
		if err != nil {
			return err
		}
		k := min(int64(len(p)), have)
		copy(p, u.buf[lo:][:k])
		s.unpin([]*unit{u})
		p, off = p[k:], off+k
	}
	return nil
}

// acquire waits for a unit, at the lowest priority, and takes a reference to it.
func (s *Server) acquire(ctx context.Context, id unitID) (*unit, error) {
	s.mu.Lock()
	var none int64
	created := s.loadAhead(id, &none)
	u := s.units[id]
	if created {
		s.uncharge(u)
	}
	if u.state == ready {
		u.refs++
		s.touch(u)
		s.mu.Unlock()
		return u, nil
	}
	m := &miss{internal: make(chan error, 1)}
	u.wait(m)
	s.startLoads()
	s.mu.Unlock()
	var err error
	select {
	case err = <-m.internal:
		return u, err
	case <-ctx.Done():
		err = context.Cause(ctx)
	case <-s.ctx.Done():
		err = context.Cause(s.ctx)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	m.done = true
	select {
	case e := <-m.internal:
		if e == nil {
			u.refs--
		}
	default:
	}
	return nil, err
}
