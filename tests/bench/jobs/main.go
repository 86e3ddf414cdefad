// Command jobs measures what it costs to start a job in an image on a real Slurm (tests/cluster/slurm): from srun's start to its end, the program being
// `import numpy` on every node, all links shaped, Debian's docker-registry behind a link of its own.
//
//  1. cold: srun --image, no node has anything of the image. again: the same command once more, several times.
//  2. host: the same program from the image unpacked on the nodes' disk beforehand, without muster: the floor of "again", and measured in turn with it, because
//     srun looks at intervals of 200 ms whether a job's prologs are done.
//  3. plain: every node pulls the image and unpacks it for itself (skopeo, umoci), then runs the program.
//  4. sbcast: the unpacked image as one archive, which Slurm hands to the nodes, and which they unpack.
//  5. squashfs: one squashfs of the image behind the registry's link, which all nodes mount over the network (nbdkit: this kernel has no NFS).
//  6. What the prolog of a job without an image takes: the script that Slurm runs, with the environment that it has then.
//
// Figures are medians over rounds; the first start of each kind after a wipe counts. plain, sbcast and squashfs have one round.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// The targets.
const (
	coldMost    = 0.25 // of plain
	againMost   = 1.1  // of host
	noImageMost = 10.0 // ms
)

// agains is how often again and host are measured in a round.
const agains = 3

const imageName = "debian-python"

// program leaves no compiled files behind, which the next one would find on a node's disk, and not in an image.
var program = []string{"python3", "-B", "-c", "import numpy; print(1)"}

func main() {
	nodes := flag.Int("n", 4, "number of nodes")
	rate := flag.Int("rate", 100, "rate of each link, Mbit/s")
	rounds := flag.Int("rounds", 3, "rounds of cold, again and host")
	others := flag.Bool("others", true, "also what muster is beside: plain, sbcast, squashfs")
	muster := flag.String("muster", "build/muster", "binary to measure")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	b := &bench{values: map[string][]float64{}}
	err := b.open(ctx, *muster, *nodes, *rate)
	if err == nil {
		err = b.measure(ctx, *rounds, *others)
	}
	if b.Cluster != nil {
		b.Close()
	}
	if b.dir != "" {
		os.RemoveAll(b.dir)
	}
	if err == nil {
		_, err = report.Write(os.Stdout, "jobs", b.rows())
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench-jobs:", err)
		os.Exit(1)
	}
}

type bench struct {
	*slurm.Cluster
	dir    string
	ref    string
	tree   string // the image, unpacked
	size   int64  // of its layers, bytes
	values map[string][]float64
}

func (b *bench) open(ctx context.Context, muster string, nodes, rate int) (err error) {
	if b.dir, err = os.MkdirTemp("/var/tmp", "muster-bench-jobs-"); err != nil {
		return err
	}
	if err := os.Chmod(b.dir, 0o755); err != nil { // users work in it
		return err
	}
	binary := filepath.Join(b.dir, "muster")
	if out, err := exec.Command("cp", muster, binary).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	plugin := filepath.Join(b.dir, "plugin")
	if err := slurm.BuildPlugin(".", plugin); err != nil {
		return err
	}
	layout, err := images.Get(imageName)
	if err != nil {
		return err
	}
	layers, err := benchlab.Layers(layout)
	if err != nil {
		return err
	}
	for _, l := range layers {
		b.size += l.Size
	}
	bundle, err := benchlab.Unpack(layout, filepath.Join(b.dir, "plain"))
	if err != nil {
		return err
	}
	b.tree = bundle.Root()
	if b.Cluster, err = slurm.New(ctx, slurm.Options{
		Nodes: nodes, Dir: filepath.Join(b.dir, "lab"), Muster: binary, Plugin: plugin, Rate: rate, Memory: true, Set: map[string]string{"agent.spare": "5m"},
	}); err != nil {
		return err
	}
	b.ref, err = b.Push(ctx, imageName, layout)
	return err
}

func (b *bench) measure(ctx context.Context, rounds int, others bool) error {
	for range rounds {
		if err := b.wipe(ctx); err != nil {
			return err
		}
		if err := b.inImage("cold"); err != nil {
			return err
		}
		b.add("cold origin bytes / image", float64(b.Origin.Bytes(registry.Match{}))/float64(b.size))
		for range agains {
			if err := errors.Join(b.inImage("again"), b.asRoot("host", `exec chroot "$0" "$@"`, b.tree)); err != nil {
				return err
			}
		}
	}
	if err := b.withoutImage(ctx); err != nil || !others {
		return err
	}
	for _, f := range []func(context.Context) error{b.plain, b.sbcast, b.squashfs} {
		if err := f(ctx); err != nil {
			return err
		}
	}
	return nil
}

// wipe empties the nodes' stores.
func (b *bench) wipe(ctx context.Context) error {
	for _, h := range b.Hosts {
		h.Kill()
		if err := h.Wipe(); err != nil {
			return err
		}
	}
	if err := b.StartAgents(ctx, b.Hosts...); err != nil {
		return err
	}
	time.Sleep(500 * time.Millisecond) // let them find each other: that is no part of a job
	b.Origin.ResetLog()
	return benchlab.DropCaches()
}

// here is a path that is on the disk of each node.
func (b *bench) here(name string) string { return filepath.Join(b.Dir, "here", name) }

func (b *bench) everywhere() []string { return []string{fmt.Sprintf("-N%d", len(b.Nodes))} }

// idle waits for the end of the last job's epilogs: they are no part of the next job.
func (b *bench) idle() error {
	return b.Await(context.Background(), time.Minute, "idle nodes", func() bool {
		out, err := b.Slurm("sinfo", "-h", "-N", "-o", "%T")
		return err == nil && strings.Count(out, "idle\n") == len(b.Nodes)
	})
}

// inImage measures the program in the image.
func (b *bench) inImage(what string) error {
	if err := b.idle(); err != nil {
		return err
	}
	began := time.Now()
	r := b.Run(b.Users[0], "srun", slices.Concat(b.everywhere(), []string{"--image=" + b.ref}, program)...)
	if r.Code != 0 || strings.Count(r.Out, "1\n") != len(b.Nodes) {
		return fmt.Errorf("%s: %+v", what, r)
	}
	b.add(what, time.Since(began).Seconds())
	return nil
}

// asRoot measures a script on every node that ends in the program, which comes behind its other arguments.
func (b *bench) asRoot(what, script string, args ...string) error {
	if err := b.idle(); err != nil {
		return err
	}
	began := time.Now()
	out, err := b.Slurm("srun", slices.Concat(b.everywhere(), []string{"--chdir=/", "bash", "-c", script}, args, program)...)
	if err == nil && strings.Count(out, "1\n") != len(b.Nodes) {
		err = errors.New(out)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	b.add(what, time.Since(began).Seconds())
	return nil
}

func (b *bench) plain(context.Context) error {
	return b.asRoot("plain", `set -e; d=$0; mkdir "$d"
skopeo copy --quiet --src-tls-verify=false docker://`+b.ref+` "oci:$d/oci:latest"
umoci unpack --image "$d/oci:latest" "$d/bundle" >/dev/null
exec chroot "$d/bundle/rootfs" "$@"`, b.here("plain"))
}

func (b *bench) sbcast(context.Context) error {
	archive := filepath.Join(b.dir, "image.tar.zst")
	if out, err := exec.Command("tar", "-C", b.tree, "-I", "zstd -T0 -3", "-cf", archive, ".").CombinedOutput(); err != nil {
		return fmt.Errorf("tar: %w: %s", err, out)
	}
	began := time.Now()
	script := `set -e; d=$1; shift; sbcast "$0" "$d.tar.zst"
exec srun bash -c 'set -e; mkdir "$0"; tar -C "$0" -I zstd -xf "$0.tar.zst"; exec chroot "$0" "$@"' "$d" "$@"`
	out, err := b.Slurm("salloc", slices.Concat(b.everywhere(), []string{"--chdir=/", "bash", "-c", script, archive, b.here("sbcast")}, program)...)
	if err == nil && strings.Count(out, "1\n") != len(b.Nodes) {
		err = errors.New(out)
	}
	if err != nil {
		return fmt.Errorf("sbcast: %w", err)
	}
	b.add("sbcast", time.Since(began).Seconds())
	return nil
}

func (b *bench) squashfs(context.Context) error {
	image := filepath.Join(b.dir, "image.squashfs")
	if out, err := exec.Command("mksquashfs", b.tree, image, "-comp", "zstd", "-Xcompression-level", "6", "-noappend", "-quiet", "-no-progress").CombinedOutput(); err != nil {
		return fmt.Errorf("mksquashfs: %w: %s", err, out)
	}
	server := b.OriginCommand("nbdkit", "-f", "-r", "--port", "10809", "file", image)
	if err := server.Start(); err != nil {
		return err
	}
	defer func() { b.SweepOrigin(); server.Wait() }()
	time.Sleep(300 * time.Millisecond)
	dir := b.here("squashfs")
	return b.asRoot("squashfs", benchlab.MountNetwork, "mount", dir, lab.OriginIP, filepath.Join(dir, "root"))
}

// withoutImage runs the prolog's script as Slurm does for a job without an image.
func (b *bench) withoutImage(context.Context) error {
	for range 50 {
		cmd := exec.Command(filepath.Join(b.Dir, "etc", "hooks", "prolog"))
		cmd.Env = []string{"SLURM_JOB_ID=1", "SLURM_JOB_UID=1"}
		began := time.Now()
		if err := cmd.Run(); err != nil {
			return err
		}
		b.add("prolog without image", float64(time.Since(began).Microseconds())/1000)
	}
	return nil
}

func (b *bench) add(what string, v float64) {
	b.values[what] = append(b.values[what], v)
	if !strings.HasPrefix(what, "prolog") {
		fmt.Fprintf(os.Stderr, "%s %s %.3f\n", time.Now().Format("15:04:05"), what, v)
	}
}

func (b *bench) rows() (rows []report.Row) {
	m := func(what string) float64 { return report.Median(b.values[what]) }
	for _, what := range []string{"cold", "again", "host", "plain", "sbcast", "squashfs"} {
		if len(b.values[what]) > 0 {
			rows = append(rows, report.Figure(what, m(what), "s"))
		}
	}
	if len(b.values["plain"]) > 0 {
		rows = append(rows,
			report.AtMost("cold / plain", m("cold")/m("plain"), "", coldMost),
			report.Figure("cold / sbcast", m("cold")/m("sbcast"), ""),
			report.Figure("cold / squashfs", m("cold")/m("squashfs"), ""),
		)
	}
	return append(rows,
		report.AtMost("again / host", m("again")/m("host"), "", againMost),
		report.Figure("cold origin bytes / image", m("cold origin bytes / image"), ""),
		report.AtMost("prolog without image", m("prolog without image"), "ms", noImageMost),
		report.Figure("spread of host", report.Spread(b.values["host"]), ""),
	)
}
