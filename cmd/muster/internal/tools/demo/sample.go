package demo

import (
	"bytes"
	"context"
	"debug/elf"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	oci "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/synthetic"
)

// The sample image needs nothing but this executable. Its first layer holds the executable, the others generated data.
const (
	sampleProgram = "/demo/muster"
	sampleLibs    = "/demo/lib"
	dataLayers    = 3
	filesPerLayer = 32
	fileSize      = 1 << 20
	readEvery     = 16 // the workload reads one file in so many
)

func dataPath(n int) string { return fmt.Sprintf("/demo/data/%03d", n) }

// dataFile returns the reproducible content of file n.
func dataFile(n int) []byte {
	b := make([]byte, fileSize)
	_, _ = rand.NewChaCha8([32]byte{byte(n)}).Read(b)
	for i := range b {
		b[i] &= 0x3f // compressible, so that unpacking has real work to do
	}
	return b
}

// Workload is the sample image's program. Like most programs it reads a small part of its image, which is at root.
func Workload(w io.Writer, root string) error {
	const files = dataLayers * filesPerLayer
	for n := 0; n < files; n += readEvery {
		b, err := os.ReadFile(filepath.Join(root, dataPath(n)))
		if err != nil {
			return err
		}
		if !bytes.Equal(b, dataFile(n)) {
			return fmt.Errorf("%s has the wrong content", dataPath(n))
		}
	}
	_, err := fmt.Fprintf(w, "read and verified %d of %d data files\n", files/readEvery, files)
	return err
}

type file struct {
	path string
	data []byte
}

// programFiles returns this executable and, if it is dynamically linked, its loader and the libraries it has loaded.
func programFiles() ([]file, error) {
	self, err := os.ReadFile(selfPath)
	if err != nil {
		return nil, err
	}
	exe, err := elf.NewFile(bytes.NewReader(self))
	if err != nil {
		return nil, err
	}
	files := []file{{sampleProgram, self}}
	i := slices.IndexFunc(exe.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP })
	if i < 0 {
		return files, nil
	}
	interp, err := io.ReadAll(exe.Progs[i].Open())
	if err != nil {
		return nil, err
	}
	loader := strings.TrimRight(string(interp), "\x00")
	sources := map[string]string{loader: loader} // by path in the image
	mappings, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(mappings)) {
		_, name, _ := strings.Cut(strings.TrimSpace(line), " /")
		if lib, err := elf.Open("/" + name); err == nil {
			if soname, _ := lib.DynString(elf.DT_SONAME); len(soname) > 0 {
				sources[path.Join(sampleLibs, soname[0])] = "/" + name
			}
			_ = lib.Close()
		}
	}
	for to, from := range sources {
		data, err := os.ReadFile(from)
		if err != nil {
			return nil, err
		}
		files = append(files, file{to, data})
	}
	return files, nil
}

// pushSample generates the sample image in repo.
func pushSample(ctx context.Context, repo origin.Repository) error {
	program, err := programFiles()
	if err != nil {
		return err
	}
	run := oci.ImageConfig{Env: []string{"LD_LIBRARY_PATH=" + sampleLibs}, Cmd: sampleCommand("/")}
	_, _, err = synthetic.Push(ctx, repo, run, 1+dataLayers, func(i int, l *synthetic.Layer) {
		if i == 0 {
			for _, f := range program {
				l.Add(f.path[1:], 0o755, f.data)
			}
			return
		}
		for n := (i - 1) * filesPerLayer; n < i*filesPerLayer; n++ {
			l.Add(dataPath(n)[1:], 0o755, dataFile(n))
		}
	})
	return err
}

func sampleCommand(root string) []string {
	return []string{filepath.Join(root, sampleProgram), "demo", "workload", root}
}
