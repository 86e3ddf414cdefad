package soak

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

type user struct {
	name string
	uid  int
}

var users = []*user{{"alice", 61001}, {"bob", 61002}}

func (s *site) home(u *user) string { return filepath.Join(s.Dir, u.name) }

func (s *site) addUsers() {
	for _, u := range users {
		config := filepath.Join(s.home(u), ".docker", "config.json")
		login := base64.StdEncoding.EncodeToString([]byte(u.name + ":" + u.name + "-password"))
		s.must(os.MkdirAll(filepath.Dir(config), 0o755))
		s.must(os.WriteFile(config, fmt.Appendf(nil, `{"auths": {%q: {"auth": %q}}}`, lab.OriginAddr, login), 0o644))
		s.must(os.Chown(s.home(u), u.uid, u.uid))
	}
}

// An image has a layer of its own and, unless it is a model or a directory, the base layer.
type image struct {
	name      string
	owner     *user // nil if it is public
	indexed   bool
	encoding  string // of its own layer; gzip by default
	small     int    // files of 256 KiB
	large     int    // files of 9 MiB, which get decompressed copies
	directory bool   // on the shared file system, instead of in the registry
	rebuilds  string // the image in whose repository this one is, and with which it shares most files
}

// path is the image's name in the registry.
func (im *image) path() string {
	if im.rebuilds != "" {
		return im.rebuilds + ":" + im.name
	}
	return im.name + ":latest"
}

func (s *site) ref(im *image) string {
	if im.directory {
		return filepath.Join(s.Dir, "shared", im.name)
	}
	return lab.OriginAddr + "/" + im.path()
}

func imageNamed(name string) *image {
	return catalog[slices.IndexFunc(catalog, func(im *image) bool { return im.name == name })]
}

// model has so few files that the kernel reads the copies itself.
var model = &image{name: "model", indexed: true, large: 1}

var catalog = []*image{
	{name: "plain", small: 60},
	{name: "indexed", indexed: true, small: 80},
	{name: "large-file", indexed: true, small: 20, large: 1},
	{name: "estargz", encoding: "estargz", small: 40},
	{name: "zstd", encoding: "zstd", small: 30},
	model,
	{name: "alice-plain", owner: users[0], small: 50},
	{name: "alice-indexed", owner: users[0], indexed: true, small: 100},
	{name: "bob-indexed", owner: users[1], indexed: true, small: 90},
	{name: "rebuilt", rebuilds: "large-file", indexed: true, small: 22, large: 1},
	{name: "alice-2", rebuilds: "alice-plain", owner: users[0], indexed: true, small: 40},
	{name: "data-set", directory: true, small: 30},
	{name: "bob-data", directory: true, owner: users[1], small: 10, large: 1},
}

// A file's content follows from its path and the build that last changed it.
type file struct {
	path  string
	size  int
	build string
}

// content compresses to about half.
func (f file) content() []byte {
	var seed [32]byte
	copy(seed[:], f.path+" "+f.build)
	b := make([]byte, f.size)
	rand.NewChaCha8(seed).Read(b)
	for i := range b {
		b[i] = 'a' + b[i]&15
	}
	return b
}

func filesIn(dir string, small, large int) (files []file) {
	for i := range small {
		files = append(files, file{path: fmt.Sprintf("%s/%d", dir, i), size: 256 << 10})
	}
	for i := range large {
		files = append(files, file{path: fmt.Sprintf("%s/large%d", dir, i), size: 9 << 20})
	}
	return files
}

func (im *image) layers() [][]file {
	own := filesIn(cmp.Or(im.rebuilds, im.name), im.small, im.large)
	if im.rebuilds != "" {
		own[3].build, own[len(own)/2].build = im.name, im.name
	}
	if im == model || im.directory {
		return [][]file{own}
	}
	return [][]file{filesIn("base", 12, 0), own}
}

func (s *site) layer(files []file, encoding string) images.Blob {
	entries := []images.Entry{images.Dir(filepath.Dir(files[0].path))}
	for _, f := range files {
		entries = append(entries, images.File(f.path, string(f.content())))
	}
	switch archive := images.Tar(entries...); encoding {
	case "estargz":
		b, err := images.EStargz(archive)
		s.must(err)
		return b
	case "zstd":
		return images.NewLayer("application/vnd.oci.image.layer.v1.tar+zstd", images.ZstdSingle(archive), archive)
	}
	return images.Layer(entries...)
}

func (s *site) publishImages() {
	for _, im := range catalog {
		if im.directory {
			s.writeDirectory(im)
			continue
		}
		layers, layout := im.layers(), s.t.TempDir()
		blobs := []images.Blob{s.layer(layers[len(layers)-1], im.encoding)}
		if len(layers) > 1 {
			blobs = append([]images.Blob{s.layer(layers[0], "")}, blobs...)
		}
		s.must(images.WriteLayout(layout, blobs...))
		_, err := registry.Push(s.t.Context(), s.Direct()+"/"+im.path(), layout, "")
		s.must(err)
		if im.indexed {
			out, err := exec.Command(s.binaries[0], "--store-dir", s.t.TempDir()+"/store", "--origin-plain-http", s.Direct(),
				"index", "push", "--min-layer", "1", s.Direct()+"/"+im.path()).CombinedOutput()
			if err != nil {
				s.t.Fatalf("index push: %v: %s", err, out)
			}
		}
	}
}

// registryAuth requires bearer tokens in front of a registry. Repositories named USER-... are private.
type registryAuth struct {
	upstream   atomic.Value // http.Handler
	generation atomic.Int64 // of valid tokens
}

func (a *registryAuth) forwardTo(addr string) { a.upstream.Store(registry.Upstream(addr)) }

func (a *registryAuth) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/token" {
		name, password, _ := r.BasicAuth()
		if name != "" && password != name+"-password" {
			http.Error(w, "wrong password", http.StatusUnauthorized)
			return
		}
		fmt.Fprintf(w, `{"token": "%d.%s", "expires_in": 300}`, a.generation.Load(), name)
		return
	}
	name, valid := strings.CutPrefix(r.Header.Get("Authorization"), fmt.Sprintf("Bearer %d.", a.generation.Load()))
	for _, u := range users {
		valid = valid && (name == u.name || !strings.HasPrefix(r.URL.Path, "/v2/"+u.name+"-"))
	}
	if !valid {
		w.Header().Set("WWW-Authenticate", fmt.Sprintf(`Bearer realm="http://%s/token",service="soak"`, lab.OriginAddr))
		http.Error(w, `{"errors": [{"code": "UNAUTHORIZED"}]}`, http.StatusUnauthorized)
		return
	}
	a.upstream.Load().(http.Handler).ServeHTTP(w, r)
}
