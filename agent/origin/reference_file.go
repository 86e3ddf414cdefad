package origin

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/muster-hpc/muster/ztoc"
)

// The values of Reference.Archive.
const (
	dockerArchive = "docker-archive:"
	ociArchive    = "oci-archive:"
)

// maxFileReference is PATH_MAX.
const maxFileReference = 4096

var imageExtensions = []string{".sqsh", ".squashfs", ".sqfs", ".sif", ".simg", ".tar", ".tar.gz", ".tgz"}

// HasImageExtension reports whether a name ends like that of an image file, such as .sif or .sqsh.
func HasImageExtension(s string) bool {
	return slices.ContainsFunc(imageExtensions, func(ext string) bool { return strings.HasSuffix(strings.ToLower(s), ext) })
}

// IsLocal reports whether the image is on a file system and not in a registry.
func (r Reference) IsLocal() bool { return r.Layout != "" || r.File != "" }

// isFileReference decides by spelling alone, so that a name means the same on every node and a mistyped path is
// never sent to a registry.
func isFileReference(s string) bool {
	for _, prefix := range []string{"/", ".", "~/", dockerArchive, ociArchive} {
		if strings.HasPrefix(s, prefix) {
			return true
		}
	}
	first, _, nested := strings.Cut(s, "/")
	namesHost := nested && (first == "localhost" || strings.ContainsAny(first, ".:"))
	path, _, _ := strings.Cut(s, "@sha256:")
	return !namesHost && HasImageExtension(path)
}

func parseFileReference(s, dir string) (ref Reference, err error) {
	path, hex, pinned := strings.Cut(s, "@sha256:")
	if pinned {
		if ref.Digest, err = ztoc.ParseDigest("sha256:" + hex); err != nil {
			return Reference{}, usage(s, "the part after @ is not a sha256 digest", "write sha256: and 64 hex digits")
		}
	}
	for _, archive := range []string{dockerArchive, ociArchive} {
		if rest, ok := strings.CutPrefix(path, archive); ok {
			ref.Archive = archive
			path, ref.Tag, _ = strings.Cut(rest, ":")
			break
		}
	}
	if path == "" {
		return Reference{}, usage(s, "no path", "write "+ref.Archive+"/path/to/image.tar")
	}
	if ref.File, err = absolute(path, dir); err != nil {
		return Reference{}, usage(s, err.Error(), "give an absolute path")
	}
	switch full := ref.String(); {
	case len(full) > maxFileReference || !utf8.ValidString(full) || strings.ContainsFunc(full, unicode.IsControl):
		return Reference{}, usage(s, "a path must be printable UTF-8 of at most 4096 bytes", "")
	case ref.Archive != "" && strings.Contains(ref.File, ":"):
		return Reference{}, usage(s, "the path of an archive cannot contain a colon", "leave out "+ref.Archive)
	case strings.Contains(filepath.Base(ref.File), ":") && !HasImageExtension(ref.File):
		return Reference{}, usage(s, "an image file has no tag", "an OCI layout directory is written oci:"+path)
	}
	return ref, nil
}

// absolute resolves path against dir, or against the working directory if dir is empty.
func absolute(path, dir string) (_ string, err error) {
	if rest, ok := strings.CutPrefix(path, "~/"); ok { // shells do not expand it in --image=~/app.sif
		path = "./" + rest
		dir, err = os.UserHomeDir()
	} else if dir == "" && !filepath.IsAbs(path) {
		dir, err = os.Getwd()
	}
	if !filepath.IsAbs(path) {
		path = dir + "/" + path
	}
	// Unlike filepath.Clean, keep "..": after a symbolic link it does not lead to the preceding component.
	parts := slices.DeleteFunc(strings.Split(path, "/"), func(p string) bool { return p == "" || p == "." })
	return "/" + strings.Join(parts, "/"), err
}
