package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/images"
)

// The targets: of what a plain ext4 directory with the same files does in the same time.
const (
	withBacking    = 0.95
	withoutBacking = 0.5
)

const (
	readFiles   = 4
	readSize    = 64 << 20  // of each, bytes
	programSize = 200 << 20 // of the program, bytes
	smallFiles  = 2000
	randomReads = 1500
	randomSize  = 16 << 10 // bytes
	readRounds  = 5
	backWait    = 2 * time.Minute // for the backing files of everything
)

// A reading is one way to read a tree.
type reading struct {
	name string
	do   func(ctx context.Context, dir string) error
}

var readings = []reading{
	{"sequential", readInOrder},
	{"random 16 KiB", readAtRandom},
	{"exec of a 200 MB program", runProgram},
	{"tar of everything", lab.Tar},
}

// A kind is how a mount comes by the bytes of large files.
type kind struct {
	name   string
	copies bool          // there are copies of them; else the quota leaves no room
	compat lazyfs.Compat // the kernel that the mount sees
	target float64
}

var kinds = []kind{
	{"backing files", true, "", withBacking},
	{"copies read by the server (5.14)", true, lazyfs.Compat514, withoutBacking},
	{"no copies", false, "", withoutBacking},
}

// reads measures reading with a cold page cache when everything is local: through a mount of each kind, and a plain directory on ext4. What is
// compared was measured within seconds, so that a machine that is slower for a while is so for both.
func (b *bench) reads(ctx context.Context) error {
	layout, plain := filepath.Join(b.dir, "read-layout"), filepath.Join(b.dir, "read-plain")
	if err := makeReadImage(layout, plain); err != nil {
		return err
	}
	tight, err := layoutSize(layout)
	if err != nil {
		return err
	}
	at := func(k kind) string { return filepath.Join(b.dir, fmt.Sprintf("read-%v%s", k.copies, k.compat)) }
	mount := func(k kind) error {
		quota := "20GiB"
		if !k.copies {
			quota = strconv.FormatInt(tight+readSize*3/4, 10) // room for the image and for no copy
		}
		if err := os.Setenv(lazyfs.CompatVariable, string(k.compat)); err != nil {
			return err
		}
		return b.call(ctx, "--store-dir", at(k)+"-store", "--store-quota", quota, "mount", "oci:"+layout+":latest", at(k))
	}
	for _, k := range kinds {
		if err := os.Mkdir(at(k), 0o755); err != nil {
			return err
		}
		b.closers = append(b.closers, func() { exec.Command("umount", "-l", at(k)).Run() })
		// Everything becomes local, and what is large is really read.
		if err := mount(k); err != nil {
			return err
		}
		if err := lab.Tar(ctx, at(k)); err != nil {
			return err
		}
		if k.copies {
			if err := waitForCopies(ctx, at(k)+"-store", readFiles+1); err != nil {
				return err
			}
		}
		if err := b.call(ctx, "umount", at(k)); err != nil {
			return err
		}
	}
	measure := func(dir string, r reading) (float64, error) {
		if err := lab.DropCaches(); err != nil {
			return 0, err
		}
		began := time.Now()
		if err := r.do(ctx, dir); err != nil {
			return 0, fmt.Errorf("%s, %s: %w", r.name, dir, err)
		}
		return time.Since(began).Seconds(), nil
	}
	ext4, shares := map[string][]float64{}, map[string][]float64{}
	for round := range min(b.rounds, readRounds) {
		for _, r := range readings {
			for _, k := range kinds { // anew, because a mount keeps some of what it has inflated
				if err := mount(k); err != nil {
					return err
				}
			}
			time.Sleep(settle)
			for i := range kinds {
				k := kinds[(i+round)%len(kinds)]
				base, err := measure(plain, r)
				if err != nil {
					return err
				}
				took, err := measure(at(k), r)
				if err != nil {
					return err
				}
				ext4[r.name] = append(ext4[r.name], base)
				shares[r.name+k.name] = append(shares[r.name+k.name], base/took)
			}
			for _, k := range kinds {
				if err := b.call(ctx, "umount", at(k)); err != nil {
					return err
				}
			}
		}
	}
	for _, r := range readings {
		b.rows = append(b.rows, report.Figure(r.name+", ext4", report.Median(ext4[r.name]), "s"))
		for _, k := range kinds {
			b.rows = append(b.rows, report.AtLeast(r.name+", "+k.name+": rate / ext4", report.Median(shares[r.name+k.name]), "", k.target))
		}
	}
	return nil
}

// makeReadImage writes the same files to an image and to a directory: large ones that compress as programs do, a program of
// 200 MB, and small ones.
func makeReadImage(layout, plain string) error {
	self, err := os.ReadFile("/proc/self/exe")
	if err != nil {
		return err
	}
	like := func(seed, size int) []byte {
		// Blocks of this program in another order: compressible as it is, and nowhere the same for long.
		r := rand.New(rand.NewPCG(7, uint64(seed)))
		out := make([]byte, 0, size)
		for len(out) < size {
			at := r.IntN(len(self) - 64<<10)
			out = append(out, self[at:at+min(64<<10, size-len(out))]...)
		}
		return out
	}
	entries := []images.Entry{images.Dir("data"), images.Dir("small")}
	for i := range readFiles {
		entries = append(entries, images.File(fmt.Sprintf("data/%d", i), string(like(i, readSize))))
	}
	program := images.File("program", string(append(bytes.Clone(self), like(99, programSize-len(self))...)))
	program.Mode = 0o755
	entries = append(entries, program)
	for i := range smallFiles {
		entries = append(entries, images.File(fmt.Sprintf("small/%d", i), string(like(1000+i, 4000))))
	}
	for _, e := range entries {
		path := filepath.Join(plain, e.Name)
		if e.Body == nil && e.Name[len(e.Name)-1] == '/' {
			err = os.MkdirAll(path, 0o755)
		} else {
			err = os.WriteFile(path, e.Body, os.FileMode(e.Mode))
		}
		if err != nil {
			return err
		}
	}
	return images.WriteImage(layout, images.Image{Layers: []images.Blob{images.Layer(entries...)}})
}

// layoutSize is the bytes of all blobs of a layout.
func layoutSize(layout string) (n int64, err error) {
	all, err := filepath.Glob(filepath.Join(layout, "blobs/sha256/*"))
	for _, name := range all {
		if st, err := os.Stat(name); err == nil {
			n += st.Size()
		}
	}
	return n, err
}

// waitForCopies waits until a store has n backing files.
func waitForCopies(ctx context.Context, dir string, n int) error {
	return lab.Wait(ctx, backWait, func() error {
		all, err := filepath.Glob(filepath.Join(dir, "files/backing/*"))
		if err == nil && len(all) < n {
			err = fmt.Errorf("%d backing files, not %d", len(all), n)
		}
		return err
	})
}

func readInOrder(_ context.Context, dir string) error {
	buf := make([]byte, 1<<20)
	for i := range readFiles {
		f, err := os.Open(filepath.Join(dir, "data", strconv.Itoa(i)))
		if err != nil {
			return err
		}
		n, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{f}, buf)
		f.Close()
		if err != nil || n != readSize {
			return fmt.Errorf("%d bytes: %w", n, err)
		}
	}
	return nil
}

func readAtRandom(_ context.Context, dir string) error {
	r := rand.New(rand.NewPCG(3, 4))
	var open [readFiles]*os.File
	for i := range open {
		f, err := os.Open(filepath.Join(dir, "data", strconv.Itoa(i)))
		if err != nil {
			return err
		}
		defer f.Close()
		if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_RANDOM); err != nil {
			return err
		}
		open[i] = f
	}
	buf := make([]byte, randomSize)
	for range randomReads {
		if _, err := open[r.IntN(readFiles)].ReadAt(buf, r.Int64N(readSize-randomSize)); err != nil {
			return err
		}
	}
	return nil
}

// runProgram runs this program from the tree, where it is 200 MB long. It touches each of its pages.
func runProgram(ctx context.Context, dir string) error {
	out, err := exec.CommandContext(ctx, filepath.Join(dir, "program"), "as-program").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// touchSelf is what the program does.
func touchSelf([]string) error {
	f, err := os.Open("/proc/self/exe")
	if err != nil {
		return err
	}
	defer f.Close()
	m, err := unix.Mmap(int(f.Fd()), 0, programSize, unix.PROT_READ, unix.MAP_PRIVATE)
	if err != nil {
		return err
	}
	sum := 0
	for at := 0; at < len(m); at += 4096 {
		sum += int(m[at])
	}
	if sum == 0 {
		return fmt.Errorf("the program is all zeros")
	}
	return unix.Munmap(m)
}
