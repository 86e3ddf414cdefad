package origin

import (
	"cmp"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/google/go-containerregistry/pkg/name"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

// A Reference names an image: in a registry, in an OCI layout directory, in a file or on a web server.
//
// Exactly one of Registry, Layout and File is set. Tag and Digest may both be given; then the digest is what is fetched
// and the tag is only informational. The zero Reference names nothing.
type Reference struct {
	Registry   string      // host or host:port as users write it: "docker.io", "localhost:5000"
	Repository string      // "library/debian"; empty for a layout
	Layout     string      // absolute path of the layout's directory; normalized, except that "name/.." is not collapsed
	Tag        string      // may be empty if Digest is set; a layout with only one image needs neither
	Digest     ztoc.Digest // of the manifest or index
	File       string      // absolute path of a squashfs, a SIF or an archive
	Archive    string      // "docker-archive:", "oci-archive:" or "large-files:"; if empty, the format is detected from the file
	URL        string      // web address of a squashfs or SIF; Registry is then its host
}

const (
	dockerHub    = "docker.io"            // the name in references, certs.d and ?ns=
	dockerHubAPI = "registry-1.docker.io" // the host of its registry API
	layoutPrefix = "oci:"
)

// ParseReference understands docker-like names ("debian", "ghcr.io/org/name:tag", "host:5000/name@sha256:…",
// also with a leading "docker://" or "oras://"), enroot's names ("[USER@]nvcr.io#nvidia/cuda"),
// OCI layouts ("oci:/path", "oci:/path:tag", "oci:/path@sha256:…")
// directories ("./model"), and image files ("./app.sif", "app.sqsh", "docker-archive:app.tar[:name:tag]", "oci-archive:app.tar[:tag]",
// "https://host/app.sif").
// A relative path is taken from the working directory. Errors are ErrUsage.
func ParseReference(s string) (Reference, error) { return ParseReferenceIn(s, "") }

// ParseReferenceIn is like ParseReference, but resolves the relative path of an image file against the absolute
// directory dir. It does not access the file.
func ParseReferenceIn(s, dir string) (Reference, error) {
	if rest, ok := strings.CutPrefix(s, layoutPrefix); ok {
		return parseLayoutReference(s, rest)
	}
	if strings.HasPrefix(s, "https://") || strings.HasPrefix(s, "http://") {
		return parseWebReference(s)
	}
	if model, ok := strings.CutPrefix(s, "hf://"); ok {
		return Reference{}, usage(s, "Hugging Face is not a registry", huggingFaceAdvice(model))
	}
	if isFileReference(s) {
		return parseFileReference(s, dir)
	}
	bare := strings.TrimPrefix(strings.TrimPrefix(s, "docker://"), "oras://")
	if u, err := url.Parse(bare); err == nil && (u.Scheme == "http" || u.Scheme == "https") && u.Host != "" {
		next := "write " + u.Host + u.Path
		if u.Scheme == "http" {
			next += " (without TLS, jobs need the site's origin.plain-http, and 'muster run' needs --origin-plain-http " + u.Host + ")"
		}
		return Reference{}, usage(s, "an image name has no "+u.Scheme+"://", next)
	}
	if scheme, _, ok := strings.Cut(bare, "://"); ok && !strings.Contains(scheme, "/") {
		return Reference{}, usage(s, "not an image name", "muster reads docker:// and oras://; for other sources, "+
			"save the image with 'apptainer pull' or 'docker save', and give the file's path")
	}
	bare, registry := fromEnroot(bare)
	base, dig, hasDigest := strings.Cut(bare, "@")
	tag, err := name.NewTag(base)
	if err != nil {
		hint := "names look like registry.example.org/group/name:tag or name@sha256:<64 hex digits>"
		if low := strings.ToLower(base); low != base {
			if _, e := name.NewTag(low); e == nil {
				hint = "repository names are in lower case"
			}
		}
		return Reference{}, usage(s, "not an image name", hint)
	}
	if strings.HasPrefix(base, "/") || strings.HasPrefix(base, ".") {
		return Reference{}, usage(s, "not an image name", "a path is written without docker:// or oras://")
	}
	if tag.RepositoryStr() == "" {
		return Reference{}, usage(s, "no repository name", "names look like registry.example.org/group/name:tag")
	}
	ref := Reference{Registry: cmp.Or(registry, tag.RegistryStr()), Repository: tag.RepositoryStr()}
	if ref.Registry == name.DefaultRegistry || ref.Registry == dockerHubAPI {
		ref.Registry = dockerHub
	}
	if !hasDigest || strings.HasSuffix(base, ":"+tag.TagStr()) {
		ref.Tag = tag.TagStr()
	}
	if hasDigest {
		if ref.Digest, err = ztoc.ParseDigest(dig); err != nil {
			return Reference{}, usage(s, "the part after @ is not a sha256 digest", "write sha256: and 64 hex digits in lower case")
		}
	}
	// References are passed on as text, so one like docker://oci:/path must not turn into a path when it is parsed again.
	if full := ref.String(); strings.HasPrefix(full, layoutPrefix) || isFileReference(full) {
		return Reference{}, usage(s, "not an image name", "a path is written without docker:// or oras://")
	}
	return ref, nil
}

var huggingFaceModel = regexp.MustCompile(`^\w[\w.-]*/[\w.-]+$`)

func huggingFaceAdvice(model string) string {
	if !huggingFaceModel.MatchString(model) {
		model = "ORG/MODEL"
	}
	return "run 'hf download " + model + "' with its cache on a shared file system, and give the directory that it prints"
}

// layoutDigest matches the digest at the end of a layout's reference. Any other @ is part of the path.
var layoutDigest = regexp.MustCompile(`@sha\d+:[^/]*$`)

// leadingDots matches the slashes and the "." and ".." components at the start of a path.
var leadingDots = regexp.MustCompile(`^(\.{0,2}(/|$))*`)

func parseLayoutReference(whole, path string) (Reference, error) {
	var ref Reference
	if at := layoutDigest.FindStringIndex(path); at != nil {
		d, err := ztoc.ParseDigest(path[at[0]+1:])
		if err != nil {
			return Reference{}, usage(whole, "the part after @ is not a sha256 digest", "write oci:/path@sha256:<64 hex digits>")
		}
		path, ref.Digest = path[:at[0]], d
	}
	// The last colon starts a tag unless a slash follows: oci:/scratch/a:b/c is a path.
	if i := strings.LastIndexByte(path, ':'); i >= 0 && !strings.Contains(path[i:], "/") {
		path, ref.Tag = path[:i], path[i+1:]
	}
	if path == "" {
		return Reference{}, usage(whole, "no path", "write oci:/path/to/layout:tag")
	}
	start := leadingDots.FindString(path)
	// Resolve only the path's leading dots, so that parsing accesses only the working directory and its parents.
	dir, err := hostpath.Abs(start)
	abs := hostpath.Join(dir, path[len(start):])
	if err != nil {
		return Reference{}, usage(whole, err.Error(), "give an absolute path")
	}
	if layoutDigest.MatchString(abs + ":") {
		return Reference{}, usage(whole, "the directory's name would be taken for a digest", "rename it")
	}
	ref.Layout = abs
	return ref, nil
}

// String returns the full reference, in a form that ParseReference accepts.
func (r Reference) String() string {
	s := r.Name()
	if r.Tag != "" || strings.Contains(filepath.Base(r.Layout), ":") { // a trailing colon keeps a colon in the path from starting a tag
		s += ":" + r.Tag
	}
	if r.Digest != "" {
		s += "@" + string(r.Digest)
	}
	return s
}

// Name is the reference without tag and digest.
func (r Reference) Name() string {
	if r.URL != "" {
		return r.URL
	}
	if r.Layout != "" {
		return layoutPrefix + r.Layout
	}
	if r.Registry == "" {
		return r.Archive + r.File
	}
	if singleLabel(r.Registry) {
		return r.Registry + "#" + r.Repository
	}
	return r.Registry + "/" + r.Repository
}

// WithDigest is r pinned to d.
func (r Reference) WithDigest(d ztoc.Digest) Reference {
	r.Digest = d
	return r
}

// target returns the digest if there is one, and otherwise the tag.
func (r Reference) target() string {
	return cmp.Or(string(r.Digest), r.Tag)
}

func usage(image, message, next string) error {
	return &Error{Image: fmt.Sprintf("%.200q", image), Message: message, Next: next, Err: ErrUsage}
}
