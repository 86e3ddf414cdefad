package demo

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/specs-go"
	oci "github.com/opencontainers/image-spec/specs-go/v1"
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

// writeSample writes the sample image to dir as an OCI layout.
func writeSample(ctx context.Context, dir string) error {
	files, err := programFiles()
	if err != nil {
		return err
	}
	l := &layoutWriter{dir: dir, err: os.MkdirAll(filepath.Join(dir, "blobs", "sha256"), 0o755)}
	l.addLayer(files)
	for layer := range dataLayers {
		if err := context.Cause(ctx); err != nil {
			return err
		}
		files = nil
		for n := layer * filesPerLayer; n < (layer+1)*filesPerLayer; n++ {
			files = append(files, file{dataPath(n), dataFile(n)})
		}
		l.addLayer(files)
	}
	return l.finish(oci.ImageConfig{Env: []string{"LD_LIBRARY_PATH=" + sampleLibs}, Cmd: sampleCommand("/")})
}

func sampleCommand(root string) []string {
	return []string{filepath.Join(root, sampleProgram), "demo", "workload", root}
}

// A layoutWriter writes an OCI layout with one image. Errors are collected, and returned by finish.
type layoutWriter struct {
	dir     string
	layers  []oci.Descriptor
	diffIDs []digest.Digest
	err     error
}

func (l *layoutWriter) addLayer(files []file) {
	var blob bytes.Buffer
	diffID := digest.SHA256.Digester()
	zw, _ := gzip.NewWriterLevel(&blob, gzip.BestSpeed) // fails only for an invalid level
	tw := tar.NewWriter(io.MultiWriter(zw, diffID.Hash()))
	for _, f := range files {
		headerErr := tw.WriteHeader(&tar.Header{Name: f.path[1:], Mode: 0o755, Size: int64(len(f.data))})
		_, err := tw.Write(f.data)
		l.err = errors.Join(l.err, headerErr, err)
	}
	l.err = errors.Join(l.err, tw.Close(), zw.Close())
	l.layers = append(l.layers, l.addBlob(oci.MediaTypeImageLayerGzip, blob.Bytes()))
	l.diffIDs = append(l.diffIDs, diffID.Digest())
}

func (l *layoutWriter) finish(run oci.ImageConfig) error {
	v2 := specs.Versioned{SchemaVersion: 2}
	config := l.addBlob(oci.MediaTypeImageConfig, l.encode(oci.Image{
		Platform: oci.Platform{OS: "linux", Architecture: runtime.GOARCH},
		Config:   run,
		RootFS:   oci.RootFS{Type: "layers", DiffIDs: l.diffIDs},
	}))
	manifest := l.addBlob(oci.MediaTypeImageManifest, l.encode(oci.Manifest{
		Versioned: v2, MediaType: oci.MediaTypeImageManifest, Config: config, Layers: l.layers,
	}))
	l.write(oci.ImageIndexFile, l.encode(oci.Index{Versioned: v2, Manifests: []oci.Descriptor{manifest}}))
	l.write(oci.ImageLayoutFile, l.encode(oci.ImageLayout{Version: oci.ImageLayoutVersion}))
	return l.err
}

func (l *layoutWriter) addBlob(mediaType string, b []byte) oci.Descriptor {
	d := digest.FromBytes(b)
	l.write("blobs/sha256/"+d.Encoded(), b)
	return oci.Descriptor{MediaType: mediaType, Digest: d, Size: int64(len(b))}
}

func (l *layoutWriter) encode(v any) []byte {
	b, err := json.Marshal(v)
	l.err = errors.Join(l.err, err)
	return b
}

func (l *layoutWriter) write(name string, b []byte) {
	if l.err == nil {
		l.err = os.WriteFile(filepath.Join(l.dir, name), b, 0o644)
	}
}
