package origin

import (
	"regexp"
	"strings"
)

// enrootName matches [USER@]REGISTRY#IMAGE, the form that enroot and pyxis use. USER may be an e-mail address.
var enrootName = regexp.MustCompile(`^(?:[^#/]+@)?((?:[[:alnum:]][[:alnum:]._-]*|\[[[:xdigit:]:.]+\])(?::\d+)?)(/[^#]*)?#([^#]+)$`)

// enrootUser matches USER@NAMESPACE/IMAGE. The slash distinguishes it from NAME@DIGEST.
var enrootUser = regexp.MustCompile(`^[^#/]+@([[:alnum:]][^@/]*/.+)$`)

// fromEnroot rewrites an enroot image name in Docker's syntax and leaves other names unchanged. It drops USER, since
// credentials are looked up by registry. Docker's syntax cannot express a single-label registry: that is returned
// separately, and name holds a placeholder for it.
func fromEnroot(s string) (name, registry string) {
	if m := enrootName.FindStringSubmatch(s); m != nil {
		host := m[1]
		if singleLabel(host) {
			host, registry = "registry.invalid", host
		}
		s = host + strings.TrimSuffix(m[2], "/") + "/" + m[3]
	} else if m := enrootUser.FindStringSubmatch(s); m != nil {
		s = m[1]
	}
	if rest, ok := strings.CutPrefix(s, dockerHubAPI+"/"); ok {
		s = dockerHub + "/" + rest // implies library/ for official images
	}
	return strings.Replace(s, ":sha256:", "@sha256:", 1), registry // enroot takes a digest in place of the tag
}

// singleLabel reports whether Docker's syntax would read host as a Docker Hub namespace.
func singleLabel(host string) bool { return !strings.ContainsAny(host, ".:") && host != "localhost" }
