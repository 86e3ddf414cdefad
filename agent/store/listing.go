package store

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/ztoc"
)

// A listing is the content of inventoryFile, which has two kinds of line:
//
//	blob HEX-SIZE
//	image KEY CREATED TERM...
//
// CREATED is in Unix nanoseconds. A term is the hash of a repository, blob or small file that the image's record names. A later line for
// an image replaces an earlier one. Listed files may have been removed since.
type listing struct {
	sizes  map[ztoc.Digest][]int64
	images map[string]listedImage
}

type listedImage struct {
	created int64
	terms   string
}

func newListing() listing { return listing{map[ztoc.Digest][]int64{}, map[string]listedImage{}} }

// add parses lines.
func (l listing) add(text string) error {
	for line := range strings.Lines(text) {
		line, isWhole := strings.CutSuffix(line, "\n")
		fields := strings.SplitN(line, " ", 4)
		switch {
		case isWhole && len(fields) == 2 && fields[0] == "blob":
			ref, ok := parseBlobName(fields[1])
			if !ok {
				return errDamaged
			}
			if !slices.Contains(l.sizes[ref.Digest], ref.Size) {
				l.sizes[ref.Digest] = append(l.sizes[ref.Digest], ref.Size)
			}
		case isWhole && len(fields) == 4 && fields[0] == "image":
			created, err := strconv.ParseInt(fields[2], 10, 64)
			if err != nil || checkKey(fields[1]) != nil {
				return errDamaged
			}
			l.images[fields[1]] = listedImage{created, fields[3]}
		default:
			return errDamaged
		}
	}
	return nil
}

// keysWith returns the keys of the images that have a term, the newest first.
func (l listing) keysWith(term string) (keys []string) {
	for key, im := range l.images {
		if strings.Contains(im.terms, term) {
			keys = append(keys, key)
		}
	}
	slices.SortFunc(keys, func(a, b string) int {
		return cmp.Or(cmp.Compare(l.images[b].created, l.images[a].created), cmp.Compare(a, b))
	})
	return keys
}

func blobLine(ref ztoc.BlobRef) string { return "blob " + blobName(ref) + "\n" }

func imageLine(im Image) string {
	var terms []string
	for _, name := range append([]string{im.Reference}, im.Aliases...) {
		terms = append(terms, referenceTerm(name), repositoryTerm(name))
	}
	for _, b := range im.Blobs {
		terms = append(terms, blobTerm(b.Digest))
	}
	for _, b := range im.Donors {
		terms = append(terms, donorTerm(b.Digest))
	}
	for _, f := range im.Files {
		terms = append(terms, fileTerm(f))
	}
	slices.Sort(terms)
	return fmt.Sprintf("image %s %d %s\n", im.Key, im.Created.UnixNano(), strings.Join(slices.Compact(terms), " "))
}

func term(text string) string          { return Key(text)[:16] }
func blobTerm(d ztoc.Digest) string    { return term("blob " + string(d)) }
func donorTerm(d ztoc.Digest) string   { return term("donor " + string(d)) }
func fileTerm(f File) string           { return term("file " + string(f.Kind) + "/" + f.Key) }
func referenceTerm(name string) string { return term("reference " + name) }

// repositoryTerm ignores the tag and the digest of a reference.
func repositoryTerm(reference string) string {
	last := strings.LastIndexByte(reference, '/') + 1
	if i := strings.IndexAny(reference[last:], ":@"); i >= 0 {
		reference = reference[:last+i]
	}
	return term("repository " + reference)
}

// describeContents returns the lines for everything in listedDirs. complete is false if something could not be read.
func (s *Store) describeContents() (_ string, complete bool) {
	var text strings.Builder
	complete = true
	check := func(err error) {
		isFinal := err == nil || errors.Is(err, fs.ErrNotExist) || errors.Is(err, errDamaged)
		complete = complete && isFinal
	}
	for _, dir := range listedDirs {
		entries, err := os.ReadDir(s.path(dir))
		check(err)
		for _, e := range entries {
			ref, isBlob := parseBlobName(e.Name())
			switch {
			case dir != imagesDir && isBlob:
				text.WriteString(blobLine(ref))
			case dir == imagesDir && e.Type().IsRegular() && checkKey(e.Name()) == nil:
				im, err := s.Image(e.Name())
				check(err)
				if err == nil {
					text.WriteString(imageLine(im))
				}
			}
		}
	}
	return text.String(), complete
}
