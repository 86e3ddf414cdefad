package routes

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/hkdf"
	"crypto/md5"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync/atomic"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/registry"
)

type sourceKind string

const (
	registryImage   sourceKind = "tag"
	imageFile       sourceKind = "file"
	sharedDirectory sourceKind = "directory"
)

// A file is test data that tasks read from an image or a directory. Its digest is the MD5 sum of its content.
type file struct{ name, content, digest string }

func newFile(name string, size int) file {
	content := make([]byte, size)
	_, _ = rand.Read(content)
	return file{name, string(content), fmt.Sprintf("%x", md5.Sum(content))}
}

// A source is what a job opens: an image in the registry, a SIF in the home directory, or a directory on the parallel
// file system. Its files are random, so no cache has them at first.
type source struct {
	c    *cell
	kind sourceKind
	name string
	// image is a registry reference or the path of a SIF. A directory contains no programs, so a directory source uses programsImage.
	image     string
	pull      string // the pull policy that jobs ask for; empty for the default
	digest    string // set by withWrongIndex
	directory string // empty unless the source is a directory

	// Every source contains three files, named "version", "early" and "late". Tests that imitate a short job read only "early".
	version, early, late file

	layout     string      // the OCI layout of an image
	data       images.Blob // the image layer that contains the three files
	size       int         // of a source on the parallel file system
	readBefore int64       // the bytes that the user had read from the parallel file system before the source existed
}

// newSource returns a source of the kind that the cell's route usually opens.
func (c *cell) newSource(size int) *source { return c.newSourceOf(c.route.kinds[0], size) }

// These constants are sizes for the file "late". muster loads only large layers lazily, so tests of lazy starts must use the large size.
// Other tests can use the small size to save CPU time.
const (
	large = 4 << 20
	small = 128 << 10
)

func (c *cell) newSourceOf(kind sourceKind, size int) *source {
	return c.newSourceWith(kind, size/8, size)
}

// newSourceWith returns a source whose files early and late have the given sizes.
func (c *cell) newSourceWith(kind sourceKind, early, late int) *source {
	s := &source{c: c, kind: kind, name: c.newName("source"), early: newFile("early", early), late: newFile("late", late)}
	switch kind {
	case registryImage:
		s.image = c.site.Ref(s.name)
	case imageFile:
		s.image = c.user.home + "/" + s.name + ".sif"
	case sharedDirectory:
		s.image, s.directory = c.site.Ref(programsImage), c.site.files.Path+"/"+s.name
		s.size, s.readBefore = early+late, c.site.files.User(c.user.id).Bytes()
		c.must(os.Mkdir(c.site.files.Source+"/"+s.name, 0o755))
	}
	s.writeNewVersion()
	return s
}

// writeNewVersion gives the file "version" new content of the same size. A registry image is pushed again under the same tag. A SIF, or
// each file in a directory, is replaced by an atomic rename.
func (s *source) writeNewVersion() {
	c := s.c
	s.version = newFile("version", 16)
	files := []file{s.version, s.early, s.late}
	if s.kind == sharedDirectory {
		dir := c.site.files.Source + "/" + s.name
		for _, f := range files {
			c.writeFile(dir+".new", f.content)
			c.must(os.Rename(dir+".new", dir+"/"+f.name))
		}
		return
	}
	s.layout, s.data = c.t.TempDir(), dataLayer(files)
	c.must(c.site.push(c.t.Context(), s.name, s.layout, s.content()))
	if s.kind == imageFile {
		c.site.publisher(c, "pull", c.site.directRef(s.name), s.image+".new.sif")
		c.must(os.Chown(s.image+".new.sif", c.user.id, c.user.id))
		c.must(os.Rename(s.image+".new.sif", s.image))
	}
}

// content returns the source's image. containerd shares snapshots between images that begin with the same layers. The random data layer
// therefore comes first, so that test cases share no snapshots.
func (s *source) content() images.Image {
	return images.Image{Layers: []images.Blob{s.data, s.c.site.programs}, Config: imageConfig}
}

// imageConfig sets the image's USER to a UID that has no account on the nodes.
var imageConfig = images.RunConfig{Env: []string{"PATH=/usr/bin:/bin"}, User: "4321"}

// dataLayer returns a gzip layer that contains the files. Compression is disabled, because the files contain random data.
func dataLayer(files []file) images.Blob {
	var entries []images.Entry
	for _, f := range files {
		entries = append(entries, images.File(f.name, f.content))
	}
	archive := images.Tar(entries...)
	var blob bytes.Buffer
	w, _ := gzip.NewWriterLevel(&blob, gzip.NoCompression)
	_, _ = w.Write(archive) // a bytes.Buffer does not fail
	_ = w.Close()
	return images.NewLayer(images.MediaLayerGzip, blob.Bytes(), archive)
}

// withIndex attaches an index to a registry image, so that jobs can start before the image is downloaded. It does nothing for a SIF or a
// directory, which start lazily without an index.
func (s *source) withIndex() *source {
	if s.kind == registryImage {
		s.c.site.publisher(s.c, "index", "push", s.c.site.directRef(s.name))
	}
	return s
}

// withWrongIndex attaches an index to a registry image in which the file "early" has another name.
func (s *source) withWrongIndex() *source {
	ref := s.c.site.directRef(s.name)
	s.c.site.publisher(s.c, "index", "push", "--plain-soci", ref)
	var err error
	s.digest, err = registry.FalsifyIndex(s.c.t.Context(), ref, s.early.name, "wrong")
	s.c.must(err)
	return s
}

// onSharedFileSystem moves a SIF to the parallel file system, where its reads are counted.
func (s *source) onSharedFileSystem() *source {
	files, name := s.c.site.files, "/"+s.name+".sif"
	content := readFile(s.image)
	s.c.writeFile(files.Source+name, content)
	s.image, s.size, s.readBefore = files.Path+name, len(content), files.User(s.c.user.id).Bytes()
	return s
}

// dataRequests returns a filter that matches downloads of the data layer.
func (s *source) dataRequests() registry.Match {
	return registry.Match{Method: http.MethodGet, Repo: s.name, Ref: s.data.Digest}
}

func (s *source) allRequests() registry.Match { return registry.Match{Repo: s.name} }

// copies returns how many times the registry or the file system has sent the source's data.
func (s *source) copies() float64 {
	if s.kind != registryImage {
		read := s.c.site.files.User(s.c.user.id).Bytes() - s.readBefore
		return float64(read) / float64(s.size)
	}
	return float64(s.c.site.Origin.Bytes(s.dataRequests())) / float64(s.data.Size)
}

// requests formats the registry's log of requests for the data layer, one request per line.
func (s *source) requests() string {
	var text strings.Builder
	for _, r := range s.c.site.Origin.Log(s.dataRequests()) {
		fmt.Fprintf(&text, "\n%s %s: %d bytes", r.Time.Format("04:05.000"), r.Range, r.Bytes)
	}
	return text.String()
}

// isPublished reports whether the image's indexes (kind "indexes") or startup profile (kind "profile") have been written to the
// index.location directory. docs/internals/formats.md specifies the file names.
func (s *source) isPublished(kind string) bool {
	blob := func(digest string) []byte {
		return []byte(readFile(s.layout + "/blobs/sha256/" + strings.TrimPrefix(digest, "sha256:")))
	}
	var index struct{ Manifests []images.Descriptor }
	s.c.must(json.Unmarshal([]byte(readFile(s.layout+"/index.json")), &index))
	var manifest struct{ Config images.Descriptor }
	s.c.must(json.Unmarshal(blob(index.Manifests[0].Digest), &manifest))
	name, err := hkdf.Key(sha256.New, blob(index.Manifests[0].Digest), blob(manifest.Config.Digest), "muster index location 1: "+kind, 32)
	s.c.must(err)
	return exists(fmt.Sprintf("%s/muster-1-%x", s.c.site.location(), name))
}

// A pause blocks a source's registry or file system from responding until resume is called. The enclosing cell.part calls resume during
// cleanup.
type pause struct {
	isFelt func() bool // reports whether a request has had to wait
	resume func()
}

// pauseAll delays every request for the source, so that a job cannot even find out what the source contains.
func (s *source) pauseAll() pause {
	return s.pause(s.allRequests(), parallelfs.Reads|parallelfs.Listings)
}

// pauseData delays only the requests for the content of the source's files.
func (s *source) pauseData() pause { return s.pause(s.dataRequests(), parallelfs.Reads) }

func (s *source) pause(ofRegistry registry.Match, ofFileSystem parallelfs.Requests) (p pause) {
	if s.kind == sharedDirectory {
		user := s.c.site.files.User(s.c.user.id)
		before := user.Delayed()
		p = pause{isFelt: func() bool { return user.Delayed() > before }, resume: user.Pause(ofFileSystem)}
	} else {
		var felt atomic.Bool
		paused, resume := context.WithCancel(context.Background())
		ofRegistry.Where = func(*registry.Record) bool { // called only for requests that match the rest of the filter
			felt.Store(true)
			return paused.Err() == nil
		}
		s.c.site.Origin.Inject(ofRegistry, 0, registry.Hold(paused.Done()))
		p = pause{isFelt: felt.Load, resume: resume}
	}
	s.c.cleanup(p.resume)
	return p
}
