package origin

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/internal/source/dirimage"
	"github.com/muster-hpc/muster/agent/internal/source/imagefile"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	mediaTypeSIF      = "application/vnd.sylabs.sif.layer.v1.sif"
	mediaTypeOldSIF   = "appliciation/vnd.sylabs.sif.layer.tar" // misspelled so by early versions of Singularity
	mediaTypeSquashfs = "application/vnd.muster.layer.v1.squashfs"

	titleAnnotation  = "org.opencontainers.image.title"
	unpackAnnotation = "io.deis.oras.content.unpack"
)

// Content says how a layer's blob becomes files. The zero value is a tar archive, compressed or not.
type Content struct {
	Format ztoc.Format // ztoc.FormatRaw, ztoc.FormatSquashfs or zero
	Name   string      // path at which a raw blob appears as a file
	Mode   int64       // its permission bits

	// For a raw blob of a directory image, Listing and Layer replace Name and Mode. The blob holds the entries of that
	// layer of the listing.
	Listing *dirimage.Encoded
	Layer   int
}

// FileName returns the file's path if the blob is a single raw file, and "" otherwise.
func (c Content) FileName() string {
	if c.Listing == nil {
		return c.Name
	}
	listing, err := c.Listing.Decode()
	if err != nil || len(listing.Layers[c.Layer]) != 1 {
		return ""
	}
	return listing.Layers[c.Layer][0].Name
}

var (
	tarMediaType   = regexp.MustCompile(`[./-]tar([.+](gzip|zstd))?$`)
	modelMediaType = regexp.MustCompile(`^application/vnd\.(cncf\.model|cnai\.model|kitops\.modelkit)\.`)
)

func isSIF(l Descriptor) bool { return l.MediaType == mediaTypeSIF || l.MediaType == mediaTypeOldSIF }

// isArtifact reports whether the manifest describes something other than an OCI or Docker image.
func (m manifest) isArtifact() bool { return !imageConfig(m.config.MediaType) || m.isOllama() }

// contents interprets the layers of m.
func (m manifest) contents() []Content {
	contents := make([]Content, len(m.layers))
	for i, l := range m.layers {
		contents[i] = m.contentOf(l)
	}
	if m.isArtifact() {
		nameByType(m.layers, contents)
	}
	return contents
}

// contentOf interprets a layer of m. A raw blob that the manifest gives no name has an empty Name.
func (m manifest) contentOf(l Descriptor) Content {
	a, isTar := l.Annotations, tarMediaType.MatchString(l.MediaType)
	switch {
	case isSIF(l) || l.MediaType == mediaTypeSquashfs:
		return Content{Format: ztoc.FormatSquashfs}
	case !m.isArtifact(), a[unpackAnnotation] == "true":
		return Content{}
	case isTar && (a[titleAnnotation] == "" || modelMediaType.MatchString(l.MediaType)):
		// The media type alone does not decide: by default ORAS labels every plain file a tar layer.
		return Content{}
	}
	c := Content{Format: ztoc.FormatRaw, Mode: 0o644}
	if name := cmp.Or(a["org.cncf.model.filepath"], a["org.cnai.model.filepath"], a[titleAnnotation]); name != "" {
		c.Name = path.Clean(name)
	}
	var metadata struct{ Mode int64 }
	if json.Unmarshal([]byte(a["org.cncf.model.file.metadata+json"]), &metadata) == nil && metadata.Mode&0o111 != 0 {
		c.Mode = 0o755
	}
	return c
}

// checkArtifact refuses an artifact unless every one of its files can be presented.
func (m manifest) checkArtifact() error {
	refuse := func(format string, args ...any) error {
		return fmt.Errorf("%w: artifact of type %.100q: %s", ErrUnsupported, m.kind(), fmt.Sprintf(format, args...))
	}
	if len(m.layers) == 0 {
		return refuse("it has no files")
	}
	files := map[string]ztoc.Digest{}
	for i, c := range m.contents() {
		switch l := m.layers[i]; {
		case c.Format != ztoc.FormatRaw:
		case c.Name == "":
			return refuse("layer %d is not a tar archive and has no file name (%s)", i+1, titleAnnotation)
		case !validFileName(c.Name):
			return refuse("layer %d has the invalid file name %.100q", i+1, c.Name)
		case cmp.Or(files[c.Name], l.Digest) != l.Digest:
			return refuse("two files are named %.100q", c.Name)
		default:
			files[c.Name] = l.Digest
		}
	}
	for name := range files {
		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			if files[dir] != "" {
				return refuse("%.100q is both a file and a directory", dir)
			}
		}
	}
	return nil
}

func validFileName(name string) bool {
	return fs.ValidPath(name) && len(name) <= 1024 && !slices.ContainsFunc(strings.Split(name, "/"), func(part string) bool {
		return part == "." || len(part) > 255 || strings.HasPrefix(part, ".wh.") || strings.ContainsRune(part, 0)
	})
}

// artifactConfig stands in for the image configuration that an artifact lacks.
func (m manifest) artifactConfig() Config {
	if !slices.ContainsFunc(m.layers, isSIF) {
		return Config{}
	}
	c := imagefile.ApptainerConfig()
	return Config{Env: c.Env, Cmd: c.Cmd}
}
