package sociv2

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// A site is a repository, in a registry or a layout, whose tag "latest" is the source.
type site struct {
	*testing.T
	name   string
	proxy  *registry.Proxy
	client *origin.Client
}

func startRegistry(t *testing.T) *registry.Proxy {
	p := must(registry.StartProxy(must(registry.NewHandler(t.TempDir(), registry.Options{Referrers: true}))))
	t.Cleanup(func() { p.Close() })
	return p
}

func newSite(t *testing.T, layout string) *site {
	s := &site{T: t, proxy: startRegistry(t), client: must(origin.New(origin.Options{CertsDir: t.TempDir()}))}
	t.Cleanup(func() { s.client.Close() })
	s.name = s.proxy.Addr + "/app"
	must(registry.Push(t.Context(), s.name+":latest", layout, ""))
	return s
}

// imageFor has a layer that is too large to be fetched whole, and a small one.
func imageFor(arch string, docker bool) images.Image {
	data := make([]byte, image.WholeBelow+1<<16)
	_, _ = rand.NewChaCha8([32]byte([]byte(fmt.Sprintf("%32s", arch)))).Read(data)
	archive := images.Tar(images.File("data", string(data)))
	return images.Image{
		Layers:   []images.Blob{images.NewLayer(images.MediaLayerGzip, images.GzipStored(archive), archive), images.Layer(images.File("arch", arch))},
		Platform: images.Platform{OS: "linux", Architecture: arch}, Docker: docker,
	}
}

func layoutOf(t *testing.T, img images.Image) string {
	dir := t.TempDir()
	must(0, images.WriteImage(dir, img))
	return dir
}

// multiPlatform writes amd64 and arm64, a Windows image, one without large layers, and an attestation.
func multiPlatform(t *testing.T, docker bool) string {
	dir := t.TempDir()
	small := func(os, arch string) images.Image {
		return images.Image{Layers: []images.Blob{images.Layer(images.File("os", os))}, Platform: images.Platform{OS: os, Architecture: arch}, Docker: docker}
	}
	var entries []images.Descriptor
	for _, img := range []images.Image{
		imageFor("amd64", docker), imageFor("arm64", docker), small("windows", "amd64"), small("linux", "s390x"), small("unknown", "unknown"),
	} {
		img.Docker = img.Docker && img.Platform.OS != "unknown"
		entries = append(entries, must(images.AddImage(dir, img)))
	}
	entries[4].Annotations = map[string]string{"vnd.docker.reference.type": "attestation-manifest"}
	mediaType := images.MediaIndex
	if docker {
		mediaType = origin.MediaTypeDockerList
	}
	list := images.NewBlob(mediaType, bytes.Replace(images.IndexJSON(entries...), []byte(images.MediaIndex), []byte(mediaType), 1))
	must(0, errors.Join(images.AddBlob(dir, list), images.WriteTag(dir, list.Descriptor)))
	return dir
}

func (s *site) repo(tag string) origin.Repository {
	return must(s.client.Repository(must(origin.ParseReference(s.name + ":" + tag))))
}

func (s *site) manifest(target string) origin.Manifest {
	return must(s.repo("latest").Manifest(s.Context(), target))
}

// open opens an image with an empty cache.
func (s *site) open(repo origin.Repository, platform string, lazy bool) (*image.Image, error) {
	st := must(store.Open(s.TempDir(), store.Options{}))
	s.Cleanup(func() { st.Close() })
	img, err := image.Open(s.Context(), image.Options{Repo: repo, Store: st, Platform: platform, RequireLazy: lazy, Tool: "test"})
	if err == nil {
		s.Cleanup(func() { img.Close() })
	}
	return img, err
}

func (s *site) build(ctx context.Context, ref origin.Reference, platform string) (*image.Index, error) {
	img, err := s.open(must(s.client.Repository(ref)), platform, false)
	if err != nil {
		return nil, err
	}
	return img.MakeIndex(ctx, image.IndexOptions{})
}

func (s *site) publish(tag, platform string) *Result {
	s.Helper()
	r, err := Publish(s.Context(), s.client, s.repo("latest").Reference(), Options{Tag: tag, Platform: platform, Build: s.build})
	if err != nil {
		s.Fatal(err)
	}
	return r
}

// indexed checks a published image as soci-snapshotter reads it, and returns the architectures that have an index.
func (s *site) indexed(tag string) (archs []string) {
	s.Helper()
	doc := s.manifest(tag)
	var list oci.Index
	must(0, json.Unmarshal(doc.Body, &list))
	if doc.MediaType != origin.MediaTypeIndex {
		s.Errorf("tag %s has type %s", tag, doc.MediaType)
	}
	for i, entry := range list.Manifests {
		doc := s.manifest(string(entry.Digest))
		if entry.Size != int64(len(doc.Body)) || entry.MediaType != origin.MediaTypeManifest || bytes.Contains(doc.Body, []byte("vnd.docker")) {
			s.Errorf("entry %+v is %s", entry, doc.Body)
		}
		var m oci.Manifest
		must(0, json.Unmarshal(doc.Body, &m))
		if entry.ArtifactType != "application/vnd.amazon.soci.index.v2+json" {
			continue
		}
		if m.Config.MediaType != entry.ArtifactType || m.Subject != nil || m.ArtifactType != "" || !bytes.Equal(must(json.Marshal(m)), doc.Body) {
			s.Errorf("SOCI would not encode this index again: %s", doc.Body)
		}
		// A client takes the first entry of its platform, which has to be the image.
		first := list.Manifests[slices.IndexFunc(list.Manifests[:i+1], func(d oci.Descriptor) bool { return reflect.DeepEqual(d.Platform, entry.Platform) })]
		img := must(s.repo(tag).Resolve(s.Context(), entry.Platform.Architecture))
		if string(img.Digest) != string(first.Digest) || entry.Annotations["com.amazon.soci.image-manifest-digest"] != string(img.Digest) {
			s.Errorf("index %+v does not name image %+v", entry, first)
		}
		for _, annotations := range []map[string]string{first.Annotations, img.Annotations} {
			if annotations["com.amazon.soci.index-digest"] != string(entry.Digest) {
				s.Errorf("image %v does not name index %s", annotations, entry.Digest)
			}
		}
		x, _, err := origin.FindIndex(s.Context(), s.repo(tag), img)
		if err != nil || x.Version != 2 {
			s.Fatalf("found %+v: %v", x, err)
		}
		layer := img.Layers[0]
		if z := must(ztoc.DecodeSOCI(must(origin.ReadBlob(s.Context(), s.repo(tag), x.Ztocs[layer.Digest], 1<<20)))); z.BlobSize != layer.Size {
			s.Errorf("the zTOC describes %d bytes of %d", z.BlobSize, layer.Size)
		}
		archs = append(archs, entry.Platform.Architecture)
	}
	return archs
}

func (s *site) wantIndexed(tag string, want ...string) {
	s.Helper()
	if got := s.indexed(tag); !slices.Equal(got, want) {
		s.Errorf("tag %s has indexes for %v, want %v", tag, got, want)
	}
}

func TestPublish(t *testing.T) {
	for name, tt := range map[string]struct {
		layout  string
		entries int
		archs   []string
	}{
		"OCI image":            {layoutOf(t, imageFor("amd64", false)), 2, []string{"amd64"}},
		"foreign Docker image": {layoutOf(t, imageFor("ppc64le", true)), 2, []string{"ppc64le"}},
		"OCI index":            {multiPlatform(t, false), 7, []string{"amd64", "arm64"}},
		"Docker manifest list": {multiPlatform(t, true), 7, []string{"amd64", "arm64"}},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t, tt.layout)
			source := s.manifest("latest")
			r := s.publish("soci", "")
			s.wantIndexed("soci", tt.archs...)
			var before, after oci.Index
			must(0, errors.Join(json.Unmarshal(source.Body, &before), json.Unmarshal(s.manifest("soci").Body, &after)))
			if len(after.Manifests) != tt.entries || r.Digest != s.manifest("soci").Digest || r.Previous != "" {
				t.Fatalf("%+v lists %+v", r, after)
			}
			for i, entry := range before.Manifests {
				if i >= len(tt.archs) && entry.MediaType == origin.MediaTypeManifest && !reflect.DeepEqual(entry, after.Manifests[i]) {
					t.Errorf("%+v became %+v", entry, after.Manifests[i])
				}
			}
			if s.manifest("latest").Digest != source.Digest {
				t.Error("the source's tag moved")
			}
			for _, arch := range tt.archs {
				s.proxy.ResetLog()
				old, converted := must(s.open(s.repo("latest"), arch, true)).Resolved, must(s.open(s.repo("soci"), arch, true)).Resolved
				if !bytes.Equal(old.Config, converted.Config) || old.Layers[0].Digest != converted.Layers[0].Digest {
					t.Errorf("%s: the config or a layer changed", arch)
				}
				if n := s.proxy.Bytes(registry.Match{Ref: string(old.Layers[0].Digest)}); n > old.Layers[0].Size/4 {
					t.Errorf("%s: opening both tags fetched %d bytes of the layer", arch, n)
				}
			}

			s.proxy.ResetLog()
			if again := s.publish("soci", ""); again.Digest != r.Digest || s.proxy.Count(registry.Match{Method: "PUT", Ref: "soci"}) > 0 {
				t.Errorf("a second run pushed %s over %s", again.Digest, r.Digest)
			}
			// The source's own tag, and then a source that is converted already.
			for _, previous := range []ztoc.Digest{source.Digest, r.Digest} {
				if own := s.publish("latest", ""); own.Previous != previous || s.manifest("latest").Digest != r.Digest {
					t.Errorf("in place: %+v, want %s", own, r.Digest)
				}
			}
		})
	}
}

func TestPlatformsOneAtATime(t *testing.T) {
	s := newSite(t, multiPlatform(t, true))
	s.publish("soci", "linux/arm64")
	s.wantIndexed("soci", "arm64")
	if both, all := s.publish("soci", "amd64"), s.publish("all", ""); both.Digest != all.Digest {
		t.Errorf("two runs give %+v, one gives %+v", both, all)
	}

	// The index of another image is not carried over.
	must(registry.Push(t.Context(), s.name+":latest", layoutOf(t, imageFor("riscv64", false)), ""))
	s.publish("soci", "")
	s.wantIndexed("soci", "riscv64")
}

func TestNewIndexReplacesOld(t *testing.T) {
	s := newSite(t, multiPlatform(t, false))
	first := s.publish("latest", "")
	r, err := Publish(t.Context(), s.client, s.repo("latest").Reference(), Options{
		Tag: "latest", Platform: "amd64",
		Build: func(ctx context.Context, ref origin.Reference, platform string) (*image.Index, error) {
			return must(s.open(must(s.client.Repository(ref)), platform, false)).MakeIndex(ctx, image.IndexOptions{PlainSOCI: true})
		},
	})
	if err != nil || r.Platforms[0].Index == first.Platforms[0].Index || r.Platforms[1].Index != first.Platforms[1].Index {
		t.Fatalf("%+v after %+v: %v", r, first, err)
	}
	s.wantIndexed("latest", "amd64", "arm64")
	must(s.open(s.repo("latest"), "amd64", true))
}

func TestLayout(t *testing.T) {
	dir := layoutOf(t, imageFor("amd64", false))
	s := newSite(t, dir)
	s.name = "oci:" + dir
	s.publish("soci", "")
	s.wantIndexed("soci", "amd64")
}

func TestConcurrentPushIsNotOverwritten(t *testing.T) {
	s := newSite(t, layoutOf(t, imageFor("amd64", false)))
	var newer string
	_, err := Publish(t.Context(), s.client, s.repo("latest").Reference(), Options{
		Tag: "latest",
		Build: func(ctx context.Context, ref origin.Reference, platform string) (*image.Index, error) {
			newer = must(registry.Push(ctx, s.name+":latest", layoutOf(t, imageFor("arm64", false)), ""))
			return s.build(ctx, ref, platform)
		},
	})
	if err == nil || !strings.Contains(err.Error(), "tag latest changed") || string(s.manifest("latest").Digest) != newer {
		t.Errorf("the tag is %s, want %s: %v", s.manifest("latest").Digest, newer, err)
	}
}

func TestStaleMirrorIsNotTheSource(t *testing.T) {
	s := newSite(t, layoutOf(t, imageFor("arm64", false)))
	mirror, certs := startRegistry(t), t.TempDir()
	must(registry.Push(t.Context(), mirror.Addr+"/app:latest", layoutOf(t, imageFor("amd64", false)), ""))
	hosts := fmt.Sprintf("server = \"http://%s\"\n[host.\"http://%s\"]\ncapabilities = [\"pull\", \"resolve\"]\n", s.proxy.Addr, mirror.Addr)
	must(0, errors.Join(os.Mkdir(filepath.Join(certs, s.proxy.Addr), 0o755), os.WriteFile(filepath.Join(certs, s.proxy.Addr, "hosts.toml"), []byte(hosts), 0o644)))
	s.client = must(origin.New(origin.Options{CertsDir: certs}))
	if r := s.publish("latest", "arm64"); len(r.Platforms) != 1 || r.Platforms[0].Platform != "linux/arm64" {
		t.Errorf("%+v", r)
	}
}

func TestFailureLeavesTagsAlone(t *testing.T) {
	large, artifact := layoutOf(t, imageFor("amd64", false)), t.TempDir()
	must(0, images.WriteArtifact(artifact, images.ArtifactLayer{MediaType: "application/vnd.example.config", Content: strings.NewReader("{}")}))
	for name, tt := range map[string]struct {
		layout, tag, platform string
		refuse                bool
		want                  error
	}{
		"empty tag":        {layout: large, want: origin.ErrUsage},
		"reference as tag": {layout: large, tag: "app:soci", want: origin.ErrUsage},
		"absent platform":  {layout: large, tag: "latest", platform: "arm64", want: origin.ErrPlatform},
		"small layers":     {layout: multiPlatform(t, false), tag: "latest", platform: "s390x", want: image.ErrNoIndexNeeded},
		"artifact":         {layout: artifact, tag: "latest", want: origin.ErrUnsupported},
		"no permission":    {layout: large, tag: "latest", refuse: true, want: origin.ErrUnauthorized},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t, tt.layout)
			before := s.manifest("latest").Digest
			if tt.refuse {
				s.proxy.Inject(registry.Match{Method: "PUT", Kind: registry.Manifest}, 0, registry.Answer(403, ""))
			}
			_, err := Publish(t.Context(), s.client, s.repo("latest").Reference(), Options{Tag: tt.tag, Platform: tt.platform, Build: s.build})
			if !errors.Is(err, tt.want) {
				t.Errorf("got %v, want %v", err, tt.want)
			}
			if tags := must(s.repo("latest").Tags(t.Context())); len(tags) != 1 || s.manifest("latest").Digest != before {
				t.Errorf("the tags changed: %v", tags)
			}
		})
	}
}
