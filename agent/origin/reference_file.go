package origin

import (
	"errors"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/muster-hpc/muster/agent/internal/source/imagefile"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

// The values of Reference.Archive.
const (
	dockerArchive = "docker-archive:"
	ociArchive    = "oci-archive:"
	largeFiles    = "large-files:"
)

// maxFileReference is PATH_MAX.
const maxFileReference = 4096

var imageExtensions = []string{".sqsh", ".squashfs", ".sqfs", ".sif", ".simg", ".img", ".tar", ".tar.gz", ".tgz"}

// HasImageExtension reports whether a name ends like that of an image file, such as .sif or .sqsh.
func HasImageExtension(s string) bool {
	return slices.ContainsFunc(imageExtensions, func(ext string) bool { return strings.HasSuffix(strings.ToLower(s), ext) })
}

// IsLocal reports whether the image is on a file system and not in a registry.
func (r Reference) IsLocal() bool { return r.Layout != "" || r.File != "" }

// IsFile reports whether the image is a file on a file system or a web server, or a plain directory.
func (r Reference) IsFile() bool { return r.File != "" || r.URL != "" }

// LargeFiles returns the name of an image that has only the large files of the directory r. Programs may go on writing to the
// directory: the image is read on demand, and its mounts refuse to open a file that has changed.
func (r Reference) LargeFiles() Reference {
	r.Archive = largeFiles
	return r
}

// IsLargeFiles reports whether r is a result of LargeFiles.
func (r Reference) IsLargeFiles() bool { return r.Archive == largeFiles }

// PreferFile returns a name that a user has typed, with "./" before it if it is an image file in dir, or in the working
// directory if dir is empty. ParseReference would look up "containers/tool" in a registry. A readable file in no
// image format does not count, because images and programs often have the same name. A directory counts only
// if its name would be invalid in a registry, like "Llama-3" or "models/llama/".
func PreferFile(name, dir string) string {
	if isFileReference(name) || strings.HasPrefix(name, layoutPrefix) || strings.Contains(name, "://") {
		return name
	}
	path, _, _ := cutPin(name)
	path = hostpath.Join(dir, path)
	info, err := os.Stat(path)
	if err == nil && info.IsDir() && name != "" {
		if _, err := ParseReference(name); err != nil || strings.HasSuffix(name, "/") {
			return "./" + name
		}
	}
	if err != nil || !info.Mode().IsRegular() {
		return name
	}
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		_, err = imagefile.Detect(io.NewSectionReader(f, 0, info.Size()))
	}
	if errors.Is(err, ztoc.ErrUnsupported) {
		return name
	}
	return "./" + name
}

// isFileReference decides by spelling alone, so that a name means the same on every node and a mistyped path is
// never sent to a registry.
func isFileReference(s string) bool {
	for _, prefix := range []string{"/", ".", "~/", dockerArchive, ociArchive, largeFiles + "/"} {
		if strings.HasPrefix(s, prefix) {
			return true
		}
	}
	first, _, nested := strings.Cut(s, "/")
	namesHost := nested && (first == "localhost" || strings.ContainsAny(first, ".:"))
	path, _, _ := cutPin(s)
	return !namesHost && HasImageExtension(path)
}

// cutPin splits off the digest that pins a file. One that an extension or a slash follows is part of the path: tools name
// files after the references that they were pulled from.
func cutPin(s string) (path, hex string, pinned bool) {
	const separator = "@sha256:"
	at := strings.LastIndex(s, separator)
	if at < 0 || HasImageExtension(s) || strings.Contains(s[at:], "/") {
		return s, "", false
	}
	return s[:at], s[at+len(separator):], true
}

func hasPin(s string) bool {
	_, _, pinned := cutPin(s)
	return pinned
}

func parseFileReference(s, dir string) (ref Reference, err error) {
	path, hex, pinned := cutPin(s)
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
	if strings.HasPrefix(s, largeFiles+"/") {
		ref.Archive, path = largeFiles, path[len(largeFiles):]
	}
	if path == "" {
		return Reference{}, usage(s, "no path", "write "+ref.Archive+"/path/to/image.tar")
	}
	if ref.File, err = absolute(path, dir); err != nil {
		return Reference{}, usage(s, err.Error(), "give an absolute path")
	}
	if looksTagged(ref.File) && strings.HasSuffix(path, "/") { // agents of release 0.1.0 refuse the name without it
		ref.File += "/"
	}
	switch full := ref.String(); {
	case len(full) > maxFileReference || !utf8.ValidString(full) || strings.ContainsFunc(full, unicode.IsControl):
		return Reference{}, usage(s, "a path must be printable UTF-8 of at most 4096 bytes", "")
	case !pinned && hasPin(full): // it would mean something else when it is parsed again
		return Reference{}, usage(s, "a path cannot end like a digest", "name it by a symbolic link")
	case ref.Archive != "" && !ref.IsLargeFiles() && strings.Contains(ref.File, ":"):
		return Reference{}, usage(s, "the path of an archive cannot contain a colon", "leave out "+ref.Archive)
	}
	return ref, nil
}

// looksTagged reports whether a path ends like NAME:TAG. The colon is part of the file's name all the same.
func looksTagged(path string) bool {
	_, name := filepath.Split(path)
	return strings.Contains(name, ":") && !HasImageExtension(name)
}

func parseWebReference(s string) (ref Reference, err error) {
	address, hex, pinned := cutPin(s)
	u, err := url.Parse(address)
	switch {
	case err != nil || u.Hostname() == "" || len(s) > maxFileReference || !utf8.ValidString(s) || strings.ContainsFunc(s, unicode.IsSpace):
		return Reference{}, usage(s, "not a web address", "write https://host/path/app.sif")
	case u.User != nil || u.RawQuery != "": // names appear in logs, reports and mount tables
		u.User, u.RawQuery = nil, ""
		return Reference{}, usage(u.String(), "a web address cannot have credentials or a query", "download the file, and give its path")
	case pinned:
		if ref.Digest, err = ztoc.ParseDigest("sha256:" + hex); err != nil {
			return Reference{}, usage(s, "the part after @ is not a sha256 digest", "write sha256: and 64 hex digits")
		}
	}
	ref.Registry, ref.URL = u.Host, address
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
	return hostpath.Join("/"+dir, path), err
}
