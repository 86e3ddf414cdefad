package main

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

const (
	gpu       = "gpu" // the repository of a GPU user's image, without an index
	gpuLayers = 50
	// largeFile is the size from which a file goes into the one large layer.
	largeFile = 250e6
)

// gpuProgram loads 1 GB of libraries. Without a GPU nothing would read their kernels, so it touches every page itself.
var gpuProgram = program{pause: 5 * time.Second, command: `python3 -B -c '
import ctypes, mmap
loaded = 0
for name in "libcublasLt.so.12", "libcufft.so.11":
    path = "/opt/cuda/lib/" + name
    ctypes.CDLL(path)
    with open(path) as f, mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ) as pages:
        loaded += len(pages[::mmap.PAGESIZE]) * mmap.PAGESIZE
print(loaded, flush=True)'`}

func (i *image) pushGPU(ctx context.Context, addr string) (err error) {
	layout := filepath.Join(i.cache, gpu)
	if err := once(layout, func(dir string) error { return buildGPU(ctx, dir) }); err != nil {
		return err
	}
	i.gpuSize, err = i.push(ctx, addr+"/"+gpu+":latest", layout)
	return err
}

// buildGPU adds CUDA's libraries to the Debian test image.
func buildGPU(ctx context.Context, dir string) error {
	env, ok := tools.Find("cuda")
	if !ok {
		return errors.New("no CUDA libraries: run tests/setup-tools cuda")
	}
	base, err := debianLayers()
	if err != nil {
		return err
	}
	groups, err := groupFiles(env, gpuLayers-len(base))
	if err != nil {
		return err
	}
	scratch := filepath.Join(dir, "scratch")
	if err := os.MkdirAll(scratch, 0o755); err != nil {
		return err
	}
	defer os.RemoveAll(scratch)
	added := make([]images.Blob, len(groups))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(runtime.GOMAXPROCS(0))
	for n, files := range groups {
		g.Go(func() (err error) {
			added[n], err = images.StreamedLayer(scratch, func(archive io.Writer) error {
				tar := exec.CommandContext(ctx, "tar", "-C", env, "--transform=s|^|opt/cuda/|S", "-cf-", "--null", "-T-")
				tar.Stdin, tar.Stdout, tar.Stderr = strings.NewReader(strings.Join(files, "\x00")), archive, os.Stderr
				return tar.Run()
			})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return images.WriteLayout(dir, append(base, added...)...)
}

// groupFiles divides the files below root into n groups. The first has all large files, and the others get smaller and smaller.
func groupFiles(root string, n int) ([][]string, error) {
	var names []string
	sizes := map[string]int64{}
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		info, err := d.Info()
		if err == nil {
			names, sizes[name] = append(names, name), info.Size()
		}
		return err
	})
	slices.SortStableFunc(names, func(a, b string) int { return cmp.Compare(sizes[b], sizes[a]) })
	groups := make([][]string, n)
	for i, name := range names {
		group := 0
		if sizes[name] < largeFile {
			group = 1 + (i-len(groups[0]))%(n-1)
		}
		groups[group] = append(groups[group], name)
	}
	return groups, err
}
