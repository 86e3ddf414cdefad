package userindex

import (
	"bufio"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

const (
	// tempPrefix begins the name of a file that is being written.
	tempPrefix = ".new-"
	// tempTTL is the age after which a temporary file is assumed to be left over from a killed writer.
	tempTTL = 10 * time.Minute
	// minCharge is the minimum size counted for each file, so that Limit also bounds the number of files.
	minCharge = 256 << 10
)

func charge(size int64) int64 { return max(size, minCharge) }

// An Image describes the files that a Dir has for one image.
type Image struct {
	Dir       Dir         `json:"dir"`
	Reference string      `json:"reference"` // empty if the files are damaged
	Digest    ztoc.Digest `json:"digest"`
	Size      int64       `json:"size"`
	Used      time.Time   `json:"used"`

	files   []string
	charged int64
}

// List returns the directory's images, the least recently used first.
func (d Dir) List() ([]Image, error) {
	if checkOwned(string(d)) != nil { // muster ignores a directory that is missing or that others can write to
		return nil, nil
	}
	entries, err := os.ReadDir(string(d))
	var images []Image
	position := map[ztoc.Digest]int{}
	for _, e := range entries {
		info, statErr := e.Info()
		if statErr != nil || !info.Mode().IsRegular() || strings.HasPrefix(e.Name(), tempPrefix) {
			continue
		}
		file := filepath.Join(string(d), e.Name())
		digest, reference := readLabel(file)
		i, known := position[digest]
		if !known {
			position[digest] = len(images)
			i, images = len(images), append(images, Image{Dir: d, Digest: digest})
		}
		im := &images[i]
		im.files = append(im.files, file)
		im.Size += info.Size()
		im.charged += charge(info.Size())
		if info.ModTime().After(im.Used) {
			im.Reference, im.Used = reference, info.ModTime()
		}
	}
	slices.SortFunc(images, func(a, b Image) int { return a.Used.Compare(b.Used) })
	return images, err
}

// readLabel returns the image digest and reference from a file's first line. Both are empty if the file is unreadable or damaged.
func readLabel(file string) (_ ztoc.Digest, reference string) {
	f, err := os.Open(file)
	if err != nil {
		return "", ""
	}
	defer f.Close()
	line, _ := bufio.NewReader(io.LimitReader(f, maxLabel)).ReadString('\n')
	first, reference, _ := strings.Cut(strings.TrimSpace(line), " ")
	digest, err := ztoc.ParseDigest(first)
	if err != nil {
		return "", ""
	}
	return digest, reference
}

// Remove deletes the image's entries.
func (im Image) Remove() (err error) {
	for _, file := range im.files {
		if failure := os.Remove(file); !errors.Is(failure, fs.ErrNotExist) {
			err = errors.Join(err, failure)
		}
	}
	return err
}

// Trim removes abandoned temporary files. It then removes the least recently used images until the directory's size is within the given
// limit, and returns the total bytes of the removed images.
func (d Dir) Trim(limit int64) (freed int64, _ error) {
	images, err := d.List()
	freed, _, trimErr := d.trim(images, limit)
	return freed, errors.Join(err, trimErr)
}

// trim also returns what the remaining images are charged.
func (d Dir) trim(images []Image, limit int64) (freed, total int64, err error) {
	d.removeAbandoned()
	for _, im := range images {
		total += im.charged
	}
	for _, im := range images {
		if total <= limit {
			break
		}
		err = errors.Join(err, im.Remove())
		total -= im.charged
		freed += im.Size
	}
	return freed, total, err
}

func (d Dir) removeAbandoned() {
	if checkOwned(string(d)) != nil {
		return
	}
	_ = os.Remove(filepath.Join(string(d), allowanceFile))
	names, _ := fs.Glob(os.DirFS(string(d)), tempPrefix+"*")
	for _, name := range names {
		file := filepath.Join(string(d), name)
		if info, err := os.Stat(file); err == nil && time.Since(info.ModTime()) > tempTTL {
			_ = os.Remove(file)
		}
	}
}
