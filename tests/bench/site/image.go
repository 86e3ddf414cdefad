package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// The image is in three repositories, named after what is attached to it.
const (
	bare     = "nothing"
	indexed  = "index"
	profiled = "profile"
)

type image struct {
	binary   string // the muster that has indexed the image, and is measured with it
	cache    string // what is built once per machine
	layout   string
	root     string // unpacked
	size     int64  // compressed
	gpuSize  int64  // of the GPU image, if a scenario needs it
	registry http.Handler
	blobs    string // the registry's directory of blobs
}

// unit is T.
func (i *image) unit() time.Duration {
	return time.Duration(float64(i.size) / totalRate * float64(time.Second))
}

// prepare builds, unpacks and indexes the image, once per machine, and pushes it to a registry.
func prepare(ctx context.Context, binary string) (*image, error) {
	binary, err := filepath.Abs(binary)
	if err != nil {
		return nil, err
	}
	cache := filepath.Join(benchlab.UserCache, "muster-bench-site")
	img := &image{binary: binary, cache: cache, layout: *layout}
	if img.layout == "" {
		img.layout = filepath.Join(cache, "pytorch")
		if err := once(img.layout, func(dir string) error { return buildPyTorch(ctx, dir) }); err != nil {
			return nil, err
		}
	}
	layers, err := benchlab.Layers(img.layout)
	if err != nil {
		return nil, err
	}
	for _, l := range layers {
		img.size += l.Size
	}
	cache = fmt.Sprintf("%s/%.6x", cache, sha256.Sum256(fmt.Append(nil, layers, *command)))
	img.root = cache + "/bundle/rootfs"
	if err := once(cache+"/bundle", func(dir string) error { _, err := benchlab.Unpack(img.layout, dir); return err }); err != nil {
		return nil, err
	}
	cache = fmt.Sprintf("%s/%.6x", cache, sha256.Sum256([]byte(binary)))
	if img.registry, err = registry.NewHandler(cache+"/registry", registry.Options{Referrers: true}); err != nil {
		return nil, err
	}
	img.blobs = cache + "/registry/blobs/sha256"
	server := httptest.NewServer(img.registry)
	defer server.Close()
	if strings.Contains(*only, rebuilt) {
		if err := img.pushRebuilt(ctx, server.Listener.Addr().String(), cache); err != nil || *only == rebuilt {
			return img, err
		}
	}
	for _, name := range []string{bare, indexed, profiled} {
		ref := fmt.Sprintf("%s/%s:latest", server.Listener.Addr(), name)
		if _, err := img.push(ctx, ref, img.layout); err != nil {
			return nil, err
		}
		store := "--store-dir=" + filepath.Join(cache, name)
		if name == profiled {
			err = once(filepath.Join(cache, name), func(string) error { return execute(ctx, binary, store, "run", ref, "sh", "-c", *command) })
		}
		if err == nil && name != bare {
			err = execute(ctx, binary, store, "index", "push", ref)
		}
		if err != nil {
			return nil, err
		}
	}
	if strings.Contains(*only, prefetched) {
		err = img.pushSOCI(ctx, server.Listener.Addr().String())
	}
	if err == nil && strings.Contains(*only, gpu) {
		err = img.pushGPU(ctx, server.Listener.Addr().String())
	}
	return img, err
}

// push adds a layout's image to the registry, and returns its size. It links the layers, which saves gigabytes of disk space.
func (i *image) push(ctx context.Context, ref, layout string) (size int64, _ error) {
	layers, err := benchlab.Layers(layout)
	if err != nil {
		return 0, err
	}
	for _, l := range layers {
		_ = os.Link(l.Path, filepath.Join(i.blobs, filepath.Base(l.Path))) // or else it is uploaded
		size += l.Size
	}
	_, err = registry.Push(ctx, ref, layout, "")
	return size, err
}

// once builds dir unless an earlier run has completed it.
func once(dir string, build func(dir string) error) error {
	if _, err := os.Stat(dir + ".ready"); err == nil {
		return nil
	}
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(filepath.Dir(dir), 0o755)); err != nil {
		return err
	}
	if err := build(dir); err != nil {
		return err
	}
	return os.WriteFile(dir+".ready", nil, 0o644)
}

// buildPyTorch adds conda-forge's PyTorch to the Debian test image as one layer, as a Dockerfile would.
func buildPyTorch(ctx context.Context, dir string) error {
	env, ok := tools.Find("pytorch")
	if !ok {
		return errors.New("no PyTorch environment: run tests/setup-tools pytorch, or give -image")
	}
	layers, err := debianLayers()
	if err != nil {
		return err
	}
	tar := dir + ".tar"
	defer os.Remove(tar)
	defer os.Remove(tar + ".gz")
	if err := execute(ctx, "sh", "-ec", `"$1/bin/python" -c 'import torch'
		tar -C "$1" --sort=name --transform='s|^\.|opt/conda|S' -cf "$2" .
		pigz -kf "$2"`, "build", env, tar); err != nil {
		return err
	}
	archive, err := os.ReadFile(tar)
	if err != nil {
		return err
	}
	blob, err := os.ReadFile(tar + ".gz")
	if err != nil {
		return err
	}
	layers = append(layers, images.NewLayer(layers[0].MediaType, blob, archive))
	return images.WriteImage(dir, images.Image{Layers: layers, Config: images.RunConfig{Env: []string{images.PathEnv}}})
}

func debianLayers() ([]images.Blob, error) {
	base, err := images.Get("debian-python")
	if err != nil {
		return nil, err
	}
	return images.ReadLayout(base)
}

func execute(ctx context.Context, name string, args ...string) error {
	if out, err := exec.CommandContext(ctx, name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %q: %w: %s", name, args, err, out)
	}
	return nil
}

// distant delays every request.
func distant(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(latency)
		next.ServeHTTP(w, r)
	})
}
