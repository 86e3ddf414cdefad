package cluster

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/release"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// The scripts install the packages in their arguments from scratch, and write them to layer.tar.
const (
	debianBuild = `mmdebstrap --quiet --variant=minbase --include="$*" bookworm layer.tar \
		"$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)"`
	condaBuild = `prefix=$(dirname "$PWD")/prefix; rm -rf "$prefix"
		micromamba create -q -y --always-copy -p "$prefix" --override-channels -c conda-forge python=3.12 scipy=1.15.2 "$@"
		tar -C "$prefix" --sort=name --transform='s|^\.|opt/conda|S' -cf layer.tar .; rm -rf "$prefix"`
	// listing prints the digest of every file below the current directory, without those that a mount adds.
	listing = `set -o pipefail; find . -path ./.singularity.d -prune -o -path ./ch -prune -o -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum`
)

// A realBuild is an image of one layer, built once per machine.
type realBuild struct {
	layout string
	sums   string           // the listing of a plain unpack
	sizes  map[string]int64 // of its distinct files, by digest
}

func buildReal(t *testing.T, script string, packages ...string) realBuild {
	cache, err := tools.CacheDir()
	must(t, err)
	dir := filepath.Join(cache, "muster-rebuilt", store.Key(fmt.Sprint(script, packages))[:12])
	b := realBuild{layout: filepath.Join(dir, "layout"), sizes: map[string]int64{}}
	read := func(name string) []byte {
		content, err := os.ReadFile(filepath.Join(dir, name))
		must(t, err)
		return content
	}
	if _, err := os.Stat(dir + "/ready"); err != nil {
		must(t, os.RemoveAll(dir), os.MkdirAll(dir, 0o755))
		cmd := exec.CommandContext(t.Context(), "bash", append([]string{"-ec", script + `
			pigz -k layer.tar; mkdir root; tar -C root -xf layer.tar; cd root; ` + listing + ` >../sums
			cut -c67- ../sums | xargs -d '\n' stat -c %s >../sizes; cd ..; rm -rf --one-file-system root`, "build"}, packages...)...)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("building %v: %v: %s", packages, err, out)
		}
		layer := images.NewLayer("application/vnd.oci.image.layer.v1.tar+gzip", read("layer.tar.gz"), read("layer.tar"))
		must(t, images.WriteLayout(b.layout, layer), os.Remove(dir+"/layer.tar"), os.Remove(dir+"/layer.tar.gz"), os.WriteFile(dir+"/ready", nil, 0o644))
	}
	b.sums = string(read("sums"))
	sizes := strings.Fields(string(read("sizes")))
	for i, line := range strings.Split(strings.TrimSpace(b.sums), "\n") {
		var size int64
		_, err := fmt.Sscan(sizes[i], &size)
		must(t, err)
		b.sizes[line[:64]] = size
	}
	return b
}

func must(t testing.TB, errs ...error) {
	t.Helper()
	for _, err := range errs {
		if err != nil {
			t.Fatal(err)
		}
	}
}

// changedSince is the share of b's content that is in no file of old.
func (b realBuild) changedSince(old realBuild) float64 {
	var changed, all float64
	for sum, size := range b.sizes {
		all += float64(size)
		if _, ok := old.sizes[sum]; !ok {
			changed += float64(size)
		}
	}
	return changed / all
}

// equals fails the test unless a mount has b's files. It calls midway when half of them have been read.
func (c *cluster) equals(b realBuild, h *lab.Host, mount string, midway func()) {
	c.t.Helper()
	out := &halfway{left: len(b.sums) / 2, then: midway}
	cmd := h.Command("bash", "-ec", `cd "$0"; `+listing, mount)
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Run(); err != nil || out.text.String() != b.sums {
		c.t.Errorf("the files on %s differ from a plain unpack: %v: ...%s", h.Name, err, out.text.String()[max(0, out.text.Len()-500):])
	}
}

// halfway is a buffer that calls a function after some bytes.
type halfway struct {
	text strings.Builder
	left int
	then func()
}

func (h *halfway) Write(p []byte) (int, error) {
	h.left -= len(p)
	if h.left < 0 && h.then != nil {
		h.then()
		h.then = nil
	}
	return h.text.Write(p)
}

func (i image) lastLayer() ztoc.BlobRef {
	l := i.layers[len(i.layers)-1]
	return ztoc.BlobRef{Digest: ztoc.Digest(l.Digest), Size: l.Size}
}

func (c *cluster) damage(cache string, layer ztoc.BlobRef) {
	f, err := os.OpenFile(filepath.Join(cache, "blobs", fmt.Sprintf("%s-%d", layer.Digest.Hex(), layer.Size)), os.O_WRONLY, 0)
	must(c.t, err)
	for at := int64(0); at < layer.Size-8; at += 1 << 20 {
		_, err = f.WriteAt([]byte("damaged"), at)
		must(c.t, err)
	}
	must(c.t, f.Close())
}

func (c *cluster) evict(cache string, layer ztoc.BlobRef) {
	st, err := store.Open(cache, store.Options{Quota: 20 << 30})
	must(c.t, err)
	b, err := st.Blob(layer)
	must(c.t, err)
	b.Drop(ztoc.Range{End: layer.Size})
	must(c.t, b.Close(), st.Close())
}

// awaitLocal returns a job's state on a host once every file is there.
func (c *cluster) awaitLocal(h *lab.Host, job string) (s control.HostState) {
	c.t.Helper()
	must(c.t, benchlab.Wait(c.t.Context(), 2*time.Minute, func() error {
		status, err := h.Agent().Status(c.t.Context(), control.StatusRequest{Job: job})
		if err != nil {
			return err
		}
		s = status.Jobs[0].State
		if !s.Local {
			return fmt.Errorf("not every file is local on %s: %+v", h.Name, s)
		}
		return nil
	}))
	return s
}

func TestRebuiltRealImages(t *testing.T) {
	takesLong(t)
	const python = `"$0/opt/conda/bin/python" -B -c `
	for name, pair := range map[string]struct {
		script   string
		old, new []string
		start    string // reads only unchanged files of the mount in $0
	}{
		"debian plus a package": {
			debianBuild, []string{"gcc", "python3"}, []string{"gcc", "python3", "curl"}, `chroot "$0" python3 -B -c 'import json, decimal'`,
		},
		"conda with an upgrade": {condaBuild, []string{"numpy=2.2.5"}, []string{"numpy=2.2.6"}, python + `'import ssl, sqlite3, asyncio'`},
		"conda plus a package":  {condaBuild, []string{"numpy=2.2.6"}, []string{"numpy=2.2.6", "pandas=2.2.3"}, python + `'import numpy, scipy.linalg'`},
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := exec.LookPath("micromamba"); err != nil && pair.script == condaBuild {
				t.Skip("needs micromamba")
			}
			rebuiltPair(t, buildReal(t, pair.script, pair.old...), buildReal(t, pair.script, pair.new...), pair.start)
		})
	}
}

func rebuiltPair(t *testing.T, before, after realBuild, start string) {
	c := newCluster(t, 4, 0)
	c.start(lab.StartOptions{})
	alone, own := c.Hosts[0], filepath.Join(t.TempDir(), "store")
	run := func(name string, args ...string) {
		t.Helper()
		if out, err := alone.Command(name, args...).CombinedOutput(); err != nil {
			t.Fatalf("%s %q: %v: %s", name, args, err, out)
		}
	}
	mountAlone := func(use func(dir string)) { // with no agent's socket
		dir := t.TempDir()
		run(binary, "--store-dir", own, "--origin-plain-http", lab.OriginAddr, "mount", c.Ref("app"), dir)
		defer run(binary, "--store-dir", own, "umount", dir)
		use(dir)
	}
	old := c.pushLayout("app", before.layout)
	mountAlone(func(string) {})
	c.stage(alone, 0, old, "--hosts", c.Names(), "--ready", "complete", "--job", "old")

	i := c.pushLayout("app", after.layout)
	c.index("app")
	layer, changed := i.lastLayer(), after.changedSince(before)
	atMost := func(what string, bytes int64, share float64) {
		t.Helper()
		got := float64(bytes) / float64(layer.Size)
		t.Logf("%s: %.1f %% of %.1f MB; %.1f %% of the content changed", what, 100*got, float64(layer.Size)/1e6, 100*changed)
		if got > share {
			t.Errorf("%s: more than %.1f %%", what, 100*share)
		}
	}
	fetched := func() int64 { return c.Origin.Bytes(registry.Match{Kind: registry.Blob, Ref: string(layer.Digest)}) }
	mountAlone(func(dir string) {
		run("bash", "-ec", start, dir)
		atMost("start, alone", fetched(), 0.03)
		c.equals(after, alone, dir, nil)
		atMost("every file, alone", fetched(), changed+0.1)
	})
	mountAlone(func(dir string) { c.equals(after, alone, dir, func() { c.damage(own, old.lastLayer()) }) })

	r := c.stage(alone, 0, i, "--hosts", c.Names(), "--ready", "mounted", "--job", "new")
	for _, h := range c.Hosts {
		s := c.awaitLocal(h, "new")
		atMost("until local, "+h.Name, s.Bytes.Origin+s.Bytes.Peer, changed+0.1)
	}
	must(t, c.OriginCut())
	c.equals(after, c.Hosts[1], mountOf(t, r, c.Hosts[1]), nil)
	must(t, c.OriginHeal())
	c.equals(after, c.Hosts[2], mountOf(t, r, c.Hosts[2]), func() { c.evict(c.Hosts[2].Store(), old.lastLayer()) })
	c.equals(after, c.Hosts[3], mountOf(t, r, c.Hosts[3]), func() { c.damage(c.Hosts[3].Store(), old.lastLayer()) })
}

// pushBuild pushes the next build of a series, with an index.
func (c *cluster) pushBuild(name string, s *images.Series) image {
	base, archive := s.Build()
	dir := c.t.TempDir()
	must(c.t, images.WriteLayout(dir, base, images.NewLayer("application/vnd.oci.image.layer.v1.tar", archive, archive)))
	i := c.pushLayout(name, dir)
	c.index(name)
	return i
}

// A job reuses the files of an image's earlier version, with and without an agent of the release among its nodes, and says so.
func TestReleaseInJobWithRebuiltImage(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, 0)
	c.start(lab.StartOptions{Binary: release.Binary(t)}, c.Hosts[0])
	current := c.Hosts[1:]
	c.start(lab.StartOptions{}, current...)
	series := images.NewSeries(1, 8<<20)
	stage := func(job string, hosts []*lab.Host) image {
		content := strings.Repeat(job, 1000)
		series.Set("data/changed", content)
		i := c.pushBuild("app", series)
		r := c.stage(hosts[0], 0, i, "--hosts", c.Names(hosts...), "--ready", "warm", "--job", job)
		for _, h := range hosts {
			c.read(h, mountOf(t, r, h)).is(ztoc.DigestOf([]byte(content)).Hex())
		}
		return i
	}
	for _, job := range []string{"a", "b", "c"} { // the name decides which node resolves
		limit := 1.1
		if job != "a" {
			limit = 0.2
		}
		c.atMost(stage(job, c.Hosts), limit)
		// One of its nodes would complete the layers later, which is not the next job's traffic.
		if _, stderr, code, err := current[0].Muster(t.Context(), "unstage", job); err != nil || code != 0 {
			t.Fatalf("unstage: exit code %d, %v: %s", code, err, stderr)
		}
	}
	c.atMost(stage("upgraded", current), 0.2)
	c.awaitLocal(current[0], "upgraded")
	for command, want := range map[string]string{"status": "had every file local", "report upgraded --detail": "was reused from an earlier version"} {
		stdout, stderr, _, err := current[0].Muster(t.Context(), strings.Fields(command)...)
		if err != nil || !strings.Contains(stdout, want) {
			t.Errorf("muster %s: %v: %s%s", command, err, stdout, stderr)
		}
		t.Log(stdout)
	}
}
