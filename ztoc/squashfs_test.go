package ztoc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

func noError(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func mksquashfs(t testing.TB, dir string, options ...string) []byte {
	t.Helper()
	if testing.Short() {
		t.Skip("needs mksquashfs")
	}
	if _, err := exec.LookPath("mksquashfs"); err != nil {
		t.Skip("mksquashfs is not installed")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	file := filepath.Join(t.TempDir(), "image")
	cmd := exec.CommandContext(ctx, "mksquashfs", append([]string{dir, file, "-nopad", "-mem", "64M"}, options...)...)
	cmd.WaitDelay = time.Second
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("mksquashfs: %v\n%s", err, out)
	}
	b, err := os.ReadFile(file)
	noError(t, err)
	return b
}

func indexSquashfs(blob []byte, offset int64) (*Ztoc, error) {
	s, err := OpenSquashfs(bytes.NewReader(blob), int64(len(blob)), offset)
	if err != nil {
		return nil, err
	}
	return s.Build(bytes.NewReader(blob), BuildOptions{Want: DigestOf(blob)})
}

// contentOf assembles a file from the inflated layer.
func contentOf(e Entry, layer []byte) []byte {
	if e.Sparse == nil {
		return layer[e.Offset:][:e.Size]
	}
	b := make([]byte, e.Size)
	for _, x := range e.Sparse {
		copy(b[x.FileOff:], layer[x.Offset:][:x.Len])
	}
	return b
}

func TestSquashfsMatchesItsSource(t *testing.T) {
	noise := make([]byte, 300_000)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(noise)
	text := bytes.Repeat([]byte("compressible "), 30_000)
	files := map[string][]byte{
		"empty": nil, "noise": noise, "duplicate": noise, "text": text, "one block": text[:128<<10],
		"hole": make([]byte, 256<<10), "sparse": slices.Concat(text, make([]byte, 400_000), noise),
	}
	for i := range 700 { // several metadata blocks and an extended directory
		files[fmt.Sprintf("many/file-with-a-long-name-%d", i)] = noise[i : 2*i]
	}
	dir := t.TempDir()
	noError(t, os.Mkdir(dir+"/many", 0o755))
	for name, b := range files {
		noError(t, os.WriteFile(dir+"/"+name, b, 0o644))
	}
	noError(t, os.Link(dir+"/text", dir+"/text2"), os.Symlink("/many/../text", dir+"/link"))

	for _, options := range []string{
		"-comp gzip", "-comp lzo -noD", "-comp lzo -b 4K", "-comp lz4 -always-use-fragments", "-comp xz",
		"-comp zstd -b 1M -Xcompression-level 1", "-noI -noD -noF -no-fragments",
	} {
		t.Run(options, func(t *testing.T) {
			const offset = 100
			args := append(strings.Fields(options), "-p", "dev c 4640 7 8 300 70000")
			blob := append(make([]byte, offset), mksquashfs(t, dir, args...)...)
			z, err := indexSquashfs(blob, offset)
			noError(t, err)
			packed, err := Pack(z)
			noError(t, err)
			z, err = Unpack(packed)
			noError(t, err)
			layer, err := io.ReadAll(z.Reader(t.Context(), bytes.NewReader(blob), 0, z.NumSpans()))
			noError(t, err, z.Verify(t.Context(), bytes.NewReader(blob), ""))
			list, err := z.Entries()
			noError(t, err)
			got := map[string]Entry{}
			for _, e := range list {
				got[e.Name] = e
			}
			if len(list) != len(files)+5 {
				t.Errorf("%d entries, want %d", len(list), len(files)+5)
			}
			for name, want := range files {
				if e, ok := got[name]; !ok || !bytes.Equal(contentOf(e, layer), want) {
					t.Errorf("%s differs: %+v", name, e)
				}
			}
			if e := got["text2"]; e.Type != TypeHardlink || e.Linkname != "text" {
				t.Errorf("hard link: %+v", e)
			}
			if e := got["dev"]; fmt.Sprintf("%o %d %d %d %d", e.Mode, e.UID, e.GID, e.Devmajor, e.Devminor) != "4640 7 8 300 70000" {
				t.Errorf("device: %+v", e)
			}

			s, err := OpenSquashfs(bytes.NewReader(blob), int64(len(blob)), offset)
			noError(t, err)
			if _, err := s.ReadFile("text/absent", 1); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("absent file: %v", err)
			}
			if b, err := s.ReadFile("/link", 1<<20); err != nil || !bytes.Equal(b, text) {
				t.Errorf("through a link: %d bytes, %v", len(b), err)
			}
			if _, err := indexSquashfs(blob[:len(blob)-1], offset); !errors.Is(err, ErrInvalid) {
				t.Errorf("truncated: %v", err)
			}
		})
	}
}

func TestSquashfsUnsupportedCompression(t *testing.T) {
	for _, options := range []string{"-comp lzma", "-comp xz -Xbcj x86"} {
		if _, err := indexSquashfs(mksquashfs(t, t.TempDir(), strings.Fields(options)...), 0); !errors.Is(err, ErrUnsupported) {
			t.Errorf("%s: %v", options, err)
		}
	}
}

func TestBuildRaw(t *testing.T) {
	for _, size := range []int64{0, 1, 4096, 10_000} {
		blob := bytes.Repeat([]byte("abc"), 4000)[:size]
		z, err := BuildRaw(bytes.NewReader(blob), size, BuildOptions{SpanSize: 4096, Want: DigestOf(blob)})
		noError(t, err)
		got, err := io.ReadAll(z.Reader(t.Context(), bytes.NewReader(blob), 0, z.NumSpans()))
		noError(t, err, z.Verify(t.Context(), bytes.NewReader(blob), ""))
		if !bytes.Equal(got, blob) {
			t.Errorf("%d bytes: content differs", size)
		}
		if _, err := BuildRaw(bytes.NewReader(blob), size, BuildOptions{Want: DigestOf([]byte("x"))}); !errors.Is(err, ErrMismatch) {
			t.Errorf("%d bytes, wrong digest: %v", size, err)
		}
		if size > 0 {
			z.rows[48] ^= 1
			if err := z.Verify(t.Context(), bytes.NewReader(blob), ""); !errors.Is(err, ErrIndex) {
				t.Errorf("%d bytes, wrong span digest: %v", size, err)
			}
		}
	}
}

func FuzzSquashfs(f *testing.F) {
	dir := f.TempDir()
	noError(f, os.WriteFile(dir+"/a", bytes.Repeat([]byte("ab"), 3000), 0o644), os.Symlink("a", dir+"/b"))
	for _, codec := range []string{"gzip", "lzo", "lz4", "xz", "zstd"} {
		f.Add(mksquashfs(f, dir, "-comp", codec, "-noI", "-b", "4K", "-always-use-fragments"))
	}
	f.Fuzz(func(t *testing.T, blob []byte) {
		z, err := indexSquashfs(blob, 0)
		if err == nil {
			_, err = io.Copy(io.Discard, z.Reader(t.Context(), bytes.NewReader(blob), 0, z.NumSpans()))
		}
		if err != nil && !errors.Is(err, ErrInvalid) && !errors.Is(err, ErrUnsupported) && !errors.Is(err, ErrIndex) {
			t.Fatalf("unclassified error: %v", err)
		}
	})
}
