// Package reuse plans which files of a rebuilt image are read from the layers of its earlier versions, the donors.
//
//  1. Earlier versions are images of the same repository that this node or its peers have (Choose).
//  2. Files with equal digests are matched, whatever their paths (Make). A file without a digest is never matched. The
//     result also says which ranges of each blob make all files readable.
//  3. A mount follows the matches, and a job downloads only those ranges.
//
// A file digest is a claim, and no read is checked against it. Callers must therefore supply only donors that the image's
// user may read, with digests and indexes that are as trusted as the image's own. Whatever is derived from a mount with a
// Plan is cached under its Scope.
package reuse

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"sort"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// MaxDonors bounds the donors of one image.
const MaxDonors = 7

// maxDecoded bounds a plan's JSON, in bytes. That is room for a million matches.
const maxDecoded = 64 << 20

// A Plan says where the files of some layers are read from.
type Plan struct {
	Layers []Layer `json:"layers"`
	Donors []Donor `json:"donors"`
}

// A Part is what an image needs of one blob.
type Part struct {
	Blob   ztoc.BlobRef `json:"blob"`
	Index  ztoc.Digest  `json:"index"`  // of the packed index that the plan was made with
	Ranges []ztoc.Range `json:"ranges"` // of the blob, in whole blocks of the cache, in order and apart
	// DigestList is the digest of the encoded file digests that the plan was made with. It is empty if the layer's index
	// contains them, and in plans of release 0.1.0.
	DigestList ztoc.Digest `json:"digestList,omitempty"`
}

// A Layer is one of the image's own. Its Ranges hold the files that no donor has.
type Layer struct {
	Part
	Chunked bool    `json:"chunked,omitempty"` // the offsets are not those of the tar archive
	Matches []Match `json:"matches"`           // in order, without overlap
}

// A Donor is a layer of an earlier version. Its Ranges hold the matched files.
type Donor struct {
	Part
	Holders []string `json:"holders,omitempty"` // nodes of the job that have all of it
}

// A Match is a lazyfs.Match.
type Match struct {
	ztoc.Range
	Donor  int
	Offset int64
}

// Bytes is the size of the part's ranges.
func (p Part) Bytes() (n int64) {
	for _, r := range p.Ranges {
		n += r.Len()
	}
	return n
}

// Includes reports whether r lies in one of the part's ranges.
func (p Part) Includes(r ztoc.Range) bool {
	i := sort.Search(len(p.Ranges), func(i int) bool { return p.Ranges[i].End > r.Start })
	return i < len(p.Ranges) && p.Ranges[i].Contains(r)
}

// Parts lists what the plan needs of its layers and donors.
func (p *Plan) Parts() (list []Part) {
	for _, l := range p.Layers {
		list = append(list, l.Part)
	}
	for _, d := range p.Donors {
		list = append(list, d.Part)
	}
	return list
}

// Reused is the bytes of the layer that need not be fetched.
func (l Layer) Reused() int64 { return l.Blob.Size - l.Bytes() }

// Reused is the bytes of all layers that need not be fetched. p may be nil.
func (p *Plan) Reused() (bytes int64) {
	if p == nil {
		return 0
	}
	for _, l := range p.Layers {
		bytes += l.Reused()
	}
	return bytes
}

// Layer returns the plan for one of the image's layers, or nil. p may be nil.
func (p *Plan) Layer(blob ztoc.BlobRef) *Layer {
	if p != nil {
		if i := slices.IndexFunc(p.Layers, func(l Layer) bool { return l.Blob == blob }); i >= 0 {
			return &p.Layers[i]
		}
	}
	return nil
}

// Scope names everything in p that decides which bytes a mount shows.
func (p *Plan) Scope() string {
	var bare Plan
	for _, l := range p.Layers {
		l.DigestList = ""
		bare.Layers = append(bare.Layers, l)
	}
	for _, d := range p.Donors {
		d.DigestList = ""
		bare.Donors = append(bare.Donors, Donor{Part: d.Part})
	}
	b, _ := json.Marshal(bare) // strings and numbers
	return store.Key("reuse " + string(b))
}

// Encode returns p as gzipped JSON.
func (p *Plan) Encode() []byte {
	var b bytes.Buffer
	w, _ := gzip.NewWriterLevel(&b, gzip.BestSpeed)
	_ = json.NewEncoder(w).Encode(p) // a Buffer does not fail
	_ = w.Close()
	return b.Bytes()
}

// Decode reads what Encode wrote, and checks its bounds. Errors are ztoc.ErrInvalid.
func Decode(encoded []byte) (*Plan, error) {
	r, err := gzip.NewReader(bytes.NewReader(encoded))
	if err != nil {
		return nil, fmt.Errorf("reuse plan: %w: %w", ztoc.ErrInvalid, err)
	}
	p := new(Plan)
	text, err := io.ReadAll(io.LimitReader(r, maxDecoded))
	if err == nil {
		err = json.Unmarshal(text, p)
	}
	if err != nil {
		return nil, fmt.Errorf("reuse plan: %w: %w", ztoc.ErrInvalid, err)
	}
	badDonor := func(d Donor) bool { return !d.valid() }
	badLayer := func(l Layer) bool { return !l.valid(len(p.Donors)) }
	if len(p.Donors) > MaxDonors || slices.ContainsFunc(p.Donors, badDonor) || slices.ContainsFunc(p.Layers, badLayer) {
		return nil, fmt.Errorf("reuse plan: %w", ztoc.ErrInvalid)
	}
	return p, nil
}

func (p Part) valid() bool {
	for _, d := range []ztoc.Digest{p.Blob.Digest, p.Index} {
		if _, err := ztoc.ParseDigest(string(d)); err != nil || d.IsIdentity() {
			return false
		}
	}
	end := int64(-1)
	for _, r := range p.Ranges {
		if r.Start <= end || r.Empty() || r.End > p.Blob.Size || r != r.Widen(store.BlockSize, p.Blob.Size) {
			return false
		}
		end = r.End
	}
	return p.Blob.Size > 0 && p.Blob.Size <= store.MaxBlob
}

func (l Layer) valid(donors int) bool {
	const maxOffset = 1 << 56 // sums of two do not overflow
	var end int64
	for _, m := range l.Matches {
		if m.Start < end || m.Empty() || m.End > maxOffset || m.Donor < 0 || m.Donor >= donors || m.Offset < 0 || m.Offset > maxOffset {
			return false
		}
		end = m.End
	}
	return l.Part.valid()
}

// File names the cached plan of a job, or of anything else with a name of its own.
func File(name string) store.File {
	return store.File{Kind: store.KindRef, Key: store.Key("reuse plan of " + name)}
}

// Save caches an encoded plan under a name. nil removes it.
func Save(st *store.Store, name string, encoded []byte) error {
	f := File(name)
	if encoded == nil {
		return st.Delete(f.Kind, f.Key)
	}
	return st.PutBytes(f.Kind, f.Key, encoded)
}

// Load returns the plan that is cached under a name, or nil if it or a donor's index is missing.
func Load(st *store.Store, name string) *Plan {
	file := File(name)
	f, err := st.Get(file.Kind, file.Key)
	if err != nil {
		return nil
	}
	defer f.Close()
	encoded, err := io.ReadAll(io.LimitReader(f, maxDecoded))
	if err != nil {
		return nil
	}
	p, err := Decode(encoded)
	unindexed := func(d Donor) bool { return !layerindex.In(st).Has(d.Blob.Digest, layerindex.Content(d.Index)) }
	if err != nil || slices.ContainsFunc(p.Donors, unindexed) {
		return nil
	}
	return p
}
