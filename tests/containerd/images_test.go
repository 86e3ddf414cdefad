package containerd

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/containerd/node"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// unpacked has containerd pull an image by itself, as without muster, into the namespace "plain". It gives the name of the top layer, or why containerd
// cannot have the image.
func (h *host) unpacked(ref string) (chain string, err error) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	pull := []string{"-n", "plain", "images", "pull", "--plain-http", "--print-chainid"}
	if node.IsV2() {
		pull = append(pull, "--local")
	}
	out, err := h.Ctr(ctx, append(pull, ref)...)
	_, chain, _ = strings.Cut(out, "image chain ID: ")
	chain, _, _ = strings.Cut(chain, "\n")
	return chain, err
}

// same compares an image that was pulled through muster with what containerd unpacks by itself.
func (h *host) same(ref string) {
	h.t.Helper()
	chain, err := h.unpacked(ref)
	if err != nil {
		h.t.Fatal(err)
	}
	if a, b := h.sum("k8s.io", "muster", chain), h.sum("plain", "overlayfs", chain); a != b {
		h.t.Errorf("%s differs from what containerd unpacks: %s%s", ref, a, b)
	}
}

// sums prints a digest of all that tar sees of a tree: names, owners, modes, times, extended attributes, hard links and content. The times of directories
// are left out: where a layer only has something in one, containerd leaves the time of unpacking; so are images.Markers, which muster does not show.
const sums = `ls -A -I .no.prefetch.landmark -I stargz.index.json | LC_ALL=C sort | tar --xattrs --xattrs-include='*' --sort=name --numeric-owner --mtime=@0 --format=posix --pax-option=delete=atime,delete=ctime -c -T - | sha256sum
find . ! -type d ! -name .no.prefetch.landmark ! -name stargz.index.json -printf '%p %T@\n' | LC_ALL=C sort | sha256sum`

// sum is that of a layer and those below.
func (h *host) sum(namespace, snapshotter, chain string) string {
	h.t.Helper()
	h.n++
	key := fmt.Sprint("tree", h.n)
	dir := filepath.Join(h.Lab.Dir, key)
	if err := os.Mkdir(dir, 0o755); err != nil {
		h.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	ask := func(args ...string) string {
		h.t.Helper()
		out, err := h.Ctr(ctx, append([]string{"-n", namespace, "snapshots", "--snapshotter", snapshotter}, args...)...)
		if err != nil {
			h.t.Fatal(err)
		}
		return out
	}
	ask("prepare", key, chain) // unlike a view, containerd keeps it
	mount := strings.TrimSpace(ask("mounts", dir, key))
	out, err := h.agent.Command("sh", "-c", mount+" && cd "+dir+" && { "+sums+"; cd /; umount "+dir+"; }").CombinedOutput()
	if err != nil {
		h.t.Fatalf("%s: %v: %s", mount, err, out)
	}
	ask("rm", key)
	return string(out)
}

// mode is how the image's top layer came about, and why.
func (h *host) mode(ref string) (mode, why string) {
	h.t.Helper()
	var top struct{ Labels map[string]string }
	for _, line := range strings.Split(h.ctr("snapshots", "--snapshotter", "muster", "ls"), "\n") {
		f := strings.Fields(line)
		if len(f) < 2 || f[len(f)-1] != "Committed" {
			continue
		}
		top.Labels = nil
		if err := json.Unmarshal([]byte(h.ctr("snapshots", "--snapshotter", "muster", "info", f[0])), &top); err != nil {
			h.t.Fatal(err)
		}
		if top.Labels["containerd.io/snapshot/cri.image-ref"] == ref {
			return top.Labels["muster/mode"], top.Labels["muster/reason"]
		}
	}
	h.t.Fatalf("%s has no layers: %s", ref, h.ctr("snapshots", "--snapshotter", "muster", "ls"))
	return "", ""
}

// TestPullAndRun runs images that were pulled over the CRI, and finds the same files in them as where containerd has unpacked them.
func TestPullAndRun(t *testing.T) {
	h := newHost(t, nil)
	ref := h.push("debian-python")
	began := time.Now()
	h.pull(ref)
	if mode, why := h.mode(ref); mode != "fetched" || !strings.Contains(why, "referrers") {
		t.Errorf("mode %q, because %q", mode, why)
	}
	if got := strings.TrimSpace(h.run(ref, "python3", "-c", "print(sum(range(10)))")); got != "45" {
		t.Errorf("%q", got)
	}
	t.Log("pulled and run in", time.Since(began))
	if n := h.Origin.Count(registry.Match{Kind: registry.Blob, Method: "GET"}); n == 0 {
		t.Error("nothing was fetched")
	}
	if long { // TestImages compares smaller images
		h.same(ref)
	}
	h.remove(ref)
}

// TestImages finds the same files in every test image that containerd can unpack, whatever its layers are made of.
func TestImages(t *testing.T) {
	h := newHost(t, nil)
	names := []string{"gzip", "mixed"}
	if long {
		names = images.Names()
	}
	for _, name := range names {
		if name == "debian-scipy" || name == "one-layer" || strings.HasPrefix(name, "broken-") { // the benches': more of the same; and what nobody should run
			continue
		}
		t.Run(name, func(t *testing.T) {
			defer func(whole testing.TB) { h.t = whole }(h.t)
			h.t = t
			ref := h.push(name)
			if _, err := h.unpacked(ref); err != nil {
				t.Logf("not for containerd: %s", err.Error()[max(0, len(err.Error())-300):])
				return
			}
			h.pull(ref)
			mode, why := h.mode(ref)
			t.Log(mode, why)
			h.same(ref)
			h.remove(ref)
		})
	}
}

// TestChanges commits what a container has changed, runs that, and has containerd say what it is.
func TestChanges(t *testing.T) {
	h := newHost(t, nil)
	ref := h.push("debian-python")
	h.pull(ref)
	h.ctr("run", "--net-host", "--cgroup", "", "--snapshotter", "muster", ref, "changes", "sh", "-c", "echo new >/etc/new; rm /etc/hostname /etc/passwd; echo more >>/etc/group")
	diff := filepath.Join(h.Lab.Dir, "diff")
	if err := os.WriteFile(diff, []byte(h.ctr("snapshots", "--snapshotter", "muster", "diff", "changes")), 0o644); err != nil {
		t.Fatal(err)
	}
	out, err := h.agent.Command("sh", "-c", "zcat -f "+diff+" | tar -t").CombinedOutput()
	if err != nil {
		t.Errorf("%v: %s", err, out)
	}
	for _, want := range []string{"etc/new\n", "etc/.wh.passwd\n", "etc/group\n"} {
		if !strings.Contains(string(out), want) {
			t.Errorf("what has changed is %q, without %q", out, want)
		}
	}
	// In this order: containerd's garbage collector removes a snapshot that no container refers to.
	h.ctr("snapshots", "--snapshotter", "muster", "commit", "made", "changes")
	h.ctr("containers", "rm", "--keep-snapshot", "changes")
	h.ctr("snapshots", "--snapshotter", "muster", "prepare", "again", "made")
	dir := filepath.Join(h.Lab.Dir, "made")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	mount := strings.TrimSpace(h.ctr("snapshots", "--snapshotter", "muster", "mounts", dir, "again"))
	if out, err := h.agent.Command("sh", "-c", mount+"; cat "+dir+"/etc/new; ls "+dir+"/etc/passwd; umount "+dir).CombinedOutput(); !strings.HasPrefix(string(out), "new\n") || !strings.Contains(string(out), "No such file") {
		t.Errorf("%v: %s", err, out)
	}
	h.ctr("snapshots", "--snapshotter", "muster", "rm", "again")
	h.ctr("snapshots", "--snapshotter", "muster", "rm", "made")
	h.remove(ref)
}

// TestRemovedOnItsWay removes an image that is still on its way: nothing more of it is fetched.
func TestRemovedOnItsWay(t *testing.T) {
	t.Parallel()
	h := newHost(t, nil)
	ref := h.push("debian-python")
	if _, errs, code, err := h.agent.Muster(t.Context(), "index", "push", ref); err != nil || code != 0 {
		t.Fatalf("index push: %v, exit code %d: %s", err, code, errs)
	}
	h.agent.Kill()
	if err := h.agent.Wipe(); err != nil { // it has the whole image now
		t.Fatal(err)
	}
	h.startAgent()
	h.Origin.ResetLog()
	h.Origin.SetRate(1 << 20) // it would take more than a minute
	h.pull(ref)
	if mode, why := h.mode(ref); mode != "lazy" {
		t.Errorf("mode %q, because %q", mode, why)
	}
	if got := strings.TrimSpace(h.run(ref, "echo", "runs")); got != "runs" {
		t.Errorf("%q", got)
	}
	h.remove(ref)
	before, _ := h.agent.Counters()
	h.until("the registry is left alone", func() error {
		time.Sleep(time.Second)
		now, _ := h.agent.Counters()
		n := now - before
		if before = now; n > 64<<10 {
			return fmt.Errorf("%d bytes in a second", n)
		}
		return nil
	})
	if got := h.Origin.Bytes(registry.Match{Kind: registry.Blob}); got > 100<<20 {
		t.Errorf("%d bytes were fetched in all", got)
	}
}

// TestLayers runs an image of more layers than overlayfs takes.
func TestLayers(t *testing.T) {
	t.Parallel()
	h := newHost(t, nil)
	dir, err := images.Get("debian-python")
	if err != nil {
		t.Fatal(err)
	}
	layers, err := images.ReadLayout(dir)
	if err != nil {
		t.Fatal(err)
	}
	for i := len(layers); i < 300; i++ {
		layers = append(layers, images.Layer(images.Dir("l"), images.File(fmt.Sprint("l/", i), fmt.Sprint(i))))
	}
	dir = t.TempDir()
	if err := images.WriteLayout(dir, layers...); err != nil {
		t.Fatal(err)
	}
	ref, err := h.Push(t.Context(), "layers", dir)
	if err != nil {
		t.Fatal(err)
	}
	h.pull(ref)
	if got := strings.TrimSpace(h.run(ref, "sh", "-c", "ls /l | wc -l; cat /l/299; grep -c ' / ' /proc/mounts")); !strings.HasSuffix(got, "\n2991") && !strings.HasSuffix(got, "\n299\n1") {
		t.Errorf("%q", got)
	}
	h.remove(ref)
}

// TestNoFUSE pulls where nothing can be mounted: the agent fetches and unpacks, and the files are the same.
func TestNoFUSE(t *testing.T) {
	t.Parallel()
	h := newHost(t, nil)
	if out, err := h.agent.Command("mount", "--bind", "/dev/null", "/dev/fuse").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for _, name := range []string{"debian-python", "mixed"} {
		ref := h.push(name)
		h.pull(ref)
		if mode, why := h.mode(ref); mode != "unpacked" || !strings.Contains(why, "mount") {
			t.Errorf("mode %q, because %q", mode, why)
		}
		if got := h.Origin.Log(registry.Match{Kind: registry.Blob, Method: "GET"}); len(got) == 0 {
			t.Error("nothing was fetched")
		}
		if long || name == "mixed" {
			h.same(ref)
		}
	}
	if got := strings.TrimSpace(h.run(h.Ref("debian-python"), "echo", "runs")); got != "runs" {
		t.Errorf("%q", got)
	}
}
