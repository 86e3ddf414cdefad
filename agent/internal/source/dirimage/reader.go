package dirimage

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"sort"
	"sync"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// A Reader reads the layers of a listing as if they were one file. It is safe for concurrent use.
type Reader struct {
	dir     *userfile.Dir
	listing *Listing
	files   []placed
	layers  []ztoc.Range
	links   map[string][]string // the further names of a file

	mu      sync.Mutex
	opened  map[*Entry]*userfile.File
	witness func(ztoc.Range) userfile.Witness
}

type placed struct {
	*Entry
	at    ztoc.Range
	alone bool // in its layer; such files are few, and stay open
}

// NewReader returns a Reader of a listing, whose root is dir.
func NewReader(dir *userfile.Dir, l *Listing) *Reader {
	r := &Reader{dir: dir, listing: l, links: map[string][]string{}, opened: map[*Entry]*userfile.File{}}
	var start int64
	for i, files := range l.Layers {
		layer := ztoc.Range{Start: start, End: start + l.LayerSize(i)}
		for k := range files {
			at := ztoc.Range{Start: start, End: start + files[k].dataSize()}
			r.files, start = append(r.files, placed{&files[k], at, len(files) == 1}), at.End
		}
		r.layers, start = append(r.layers, layer), layer.End
	}
	for _, e := range l.Rest {
		if e.Type() == syscall.S_IFREG && e.Link != "" {
			r.links[e.Link] = append(r.links[e.Link], e.Name)
		}
	}
	return r
}

// SetWitness says who knows about earlier reads of the file whose data is in a range. The files that such a witness
// compares have no holes.
func (r *Reader) SetWitness(of func(ztoc.Range) userfile.Witness) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.witness = of
}

// Layer returns where a layer is.
func (r *Reader) Layer(i int) ztoc.Range { return r.layers[i] }

// Size returns the size of all layers.
func (r *Reader) Size() int64 { return r.layers[len(r.layers)-1].End }

// from returns the files whose data ends after off.
func (r *Reader) from(off int64) []placed {
	return r.files[sort.Search(len(r.files), func(i int) bool { return r.files[i].at.End > off }):]
}

func (r *Reader) open(f placed) *userfile.File {
	r.mu.Lock()
	defer r.mu.Unlock()
	file := r.opened[f.Entry]
	if file == nil {
		file = r.dir.File(append([]string{f.path()}, r.links[f.Name]...), f.Stat, f.alone)
		file.SetWitness(fileWitness{r, f})
		r.opened[f.Entry] = file
	}
	return file
}

// Read is io.ReaderAt's ReadAt with a context. It reads several files at once. If one is not the listed version any more,
// the error is userfile.ErrChanged.
func (r *Reader) Read(ctx context.Context, p []byte, off int64) (int, error) {
	want := ztoc.Range{Start: off, End: off + int64(len(p))}.Intersect(ztoc.Range{End: r.Size()})
	if len(r.files) == 0 {
		clear(p)
	}
	g, ctx := panics.WithContext(ctx)
	g.SetLimit(userfile.MaxCalls)
	for _, f := range r.from(off) {
		part := want.Intersect(f.at)
		if part.Empty() {
			break
		}
		g.Go(func() error {
			data := dataReader{fileReader{ctx, r.open(f)}, f.extents(0)}
			_, err := data.ReadAt(p[part.Start-off:part.End-off], part.Start-f.at.Start)
			return r.named(f.Entry, err)
		})
	}
	if err := g.Wait(); err != nil {
		return 0, err
	}
	if want.Len() < int64(len(p)) {
		return int(want.Len()), io.EOF
	}
	return len(p), nil
}

// Compare is userfile.File's Compare for the file at an offset.
func (r *Reader) Compare(ctx context.Context, off int64) error {
	files := r.from(off)
	if len(files) == 0 {
		return nil
	}
	return r.named(files[0].Entry, r.open(files[0]).Compare(ctx))
}

// ReadFile returns a regular file of at most limit bytes, or fs.ErrNotExist. It follows no symbolic links.
func (r *Reader) ReadFile(ctx context.Context, name string, limit int64) ([]byte, error) {
	e := r.listing.Find(name)
	if e == nil || e.Type() != syscall.S_IFREG {
		return nil, fs.ErrNotExist
	}
	if e.Size > limit {
		return nil, fmt.Errorf("%w: %s has more than %d bytes", ztoc.ErrTooLarge, name, limit)
	}
	b := make([]byte, e.Size)
	_, err := r.dir.File([]string{e.path()}, e.Stat, false).Read(ctx, b, 0)
	return b, r.named(e, err)
}

// named adds the file's path to an error.
func (r *Reader) named(e *Entry, err error) error {
	if err == nil {
		return nil
	}
	if err == io.EOF {
		err = userfile.ErrChanged
	}
	return r.dir.PathError(e.path(), err)
}

// Close closes the directory.
func (r *Reader) Close() error { return r.dir.Close() }

type fileReader struct {
	ctx  context.Context
	file *userfile.File
}

func (r fileReader) ReadAt(p []byte, off int64) (int, error) { return r.file.Read(r.ctx, p, off) }

// A fileWitness connects one file to the witness of its Reader, which may be set later.
type fileWitness struct {
	reader *Reader
	file   placed
}

func (w fileWitness) inner() userfile.Witness {
	w.reader.mu.Lock()
	of := w.reader.witness
	w.reader.mu.Unlock()
	if of == nil {
		return nil
	}
	return of(w.file.at)
}

func (w fileWitness) CompareLocal(ctx context.Context, current io.ReaderAt) error {
	err := w.reader.open(w.file).CheckHoles(ctx, w.file.Holes)
	if inner := w.inner(); inner != nil && err == nil {
		return inner.CompareLocal(ctx, dataReader{current, w.file.extents(0)})
	}
	return err
}

func (w fileWitness) CompareRemote(ctx context.Context) error {
	if inner := w.inner(); inner != nil {
		return inner.CompareRemote(ctx)
	}
	return nil
}
