package containerd

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// changes are layers with everything that is special to overlayfs; look shows the result.
var changes = []images.Blob{
	images.Layer(images.Dir("d").With(0o750, 7, 8), images.File("d/old", "x"), images.Dir("e").With(0o2711, 5, 6), images.File("e/gone", "x")),
	images.Layer(images.Dir("d").With(0o750, 7, 8), images.Opaque("d"), images.File("d/new", "x").With(0o4755, 1, 2),
		images.Whiteout("e/gone"), images.Symlink("e/link", "../d/new")),
}

const (
	look       = `find d e -printf '%p %y %m %U:%G\n' | sort`
	lookResult = "d d 750 7:8\nd/new f 4755 1:2\ne d 2711 5:6\ne/link l 777 0:0\n"
)

// TestInstallAndUndo switches a node with running pods to muster and back. Its containerd discards layers, and by each
// switch the images are gone from the registry.
func TestInstallAndUndo(t *testing.T) {
	t.Parallel()
	h := newStockHosts(t, 1)[0]
	original, err := os.ReadFile(h.Config())
	h.must(err)
	old := h.pushLayers("old", changes...)
	h.pull(old)
	before := h.start(old)
	before.sh("echo before >note")
	h.until("the layers are discarded", func() error {
		h.ctr("leases", "create", "--id", "gc")
		h.ctr("leases", "rm", "--sync", "gc")
		if out := h.ctr("content", "ls", "-q"); strings.Contains(out, changes[0].Digest) {
			return fmt.Errorf("%s", out)
		}
		return nil
	})
	h.deleteUpstream("old", "pause")

	if out, _, err := h.tryInstall("--check"); err == nil || !strings.Contains(out, "does not pull through the mirror") {
		t.Errorf("a check before the installation: %v: %s", err, out)
	}
	h.install(0, "--snapshotter")
	if out, _, err := h.tryInstall("--check", "--snapshotter"); err == nil || !strings.Contains(out, "does not use muster's snapshotter") {
		t.Errorf("a check before the restart: %v: %s", err, out)
	}
	h.doctorSays("warn  containerd  the running containerd does not use muster's snapshotter")
	h.install(1, "--snapshotter", "--restart")
	h.install(0, "--snapshotter", "--restart")
	h.doctorSays("ok    containerd  the running containerd uses the mirror and the snapshotter")
	h.install(0, "--check", "--snapshotter")
	imported := h.start(old)
	imported.expect(look, lookResult)

	// One image lies on imported layers, the other is lazy from its second layer on.
	big, content := data("big", 5<<20)
	extended := h.pushLayers("extended", append(changes[:2:2], big)...)
	lazy := h.pushMultiPlatform("lazy", append([]images.Blob{big}, changes...)...)
	h.pushIndex(lazy)
	h.pull(extended)
	h.pull(lazy)
	if mode, why := h.mode(lazy); mode != "lazy" {
		t.Errorf("mode %q, because %q", mode, why)
	}
	during := h.start(lazy)
	during.sh("echo during >note; head -c 3000000 /dev/zero >fill")
	if got := during.snapshotter(); got != "muster" {
		t.Errorf("a new container has the snapshotter %q", got)
	}
	h.checkUsage(during, 3000000)

	// containerd cannot unpack a hard link to a lower layer's file. It has the blob of the second such layer.
	h.pull(h.pushLayers("linked", changes[0], images.Layer(images.Hardlink("link", "d/old"))))
	fetched := h.pushLayers("fetched", changes[0], images.Layer(images.Hardlink("other", "d/old")))
	h.pull(fetched)
	h.ctr("content", "fetch", "--plain-http", fetched)
	const headings = 3
	snapshot := strings.Fields(h.ctr("snapshots", "--snapshotter", "muster", "ls"))[headings]
	h.must(h.Lease(t.Context(), snapshot, strings.Fields(h.ctr("content", "ls", "-q"))))

	// The last image will never be complete.
	rest, _ := data("rest", 5<<20)
	partial := h.pushLayers("partial", rest)
	h.pushIndex(partial)
	h.awaitComplete()
	h.Origin.Inject(registry.Match{Ref: rest.Digest}, 0, registry.Answer(404, "gone"))
	h.pull(partial)
	h.deleteUpstream("extended", "lazy", "partial")

	out := h.install(1, "--undo", "--restart")
	if !strings.Contains(out, "4 containers still use") || strings.Count(out, "has to be pulled again") != 3 {
		t.Errorf("undo says:\n%s", out)
	}
	if s, err := h.Images.ImageStatus(t.Context(), &cri.ImageStatusRequest{Image: &cri.ImageSpec{Image: partial}}); err != nil || s.Image != nil {
		t.Errorf("kubelet would not pull the incomplete image again: %v, %v", s, err)
	}
	h.until("only the running image is mounted", func() error { return h.mountCount(1) })
	before.expect("cat note", "before\n")
	during.expect("cat note big", "during\n"+content)
	if out, _, err := h.tryInstall("--undo", "--wait", "1ms"); err == nil {
		t.Errorf("a wait that ends too early succeeds: %s", out)
	}
	imported.remove()
	during.remove()
	h.ctr("leases", "create", "--id", "muster-install-interrupted")
	h.install(0, "--undo", "--restart", "--wait", "2m")
	if leases := h.ctr("leases", "ls"); strings.Contains(leases, "muster") {
		t.Errorf("leases that would keep snapshots:\n%s", leases)
	}
	h.until("nothing is mounted", func() error { return h.mountCount(0) })

	if now, err := os.ReadFile(h.Config()); err != nil || string(now) != string(original) {
		t.Errorf("the configuration after undo: %v\n%s", err, now)
	}
	for _, pattern := range []string{
		h.Config() + "?*", h.dir() + "/root/*muster*", h.dir() + "/certs/_default", h.dir() + "/certs/*/*muster*",
		h.agent.Store() + "/state/containerd/*/*", h.agent.Store() + "/pins/*",
	} {
		if left, _ := filepath.Glob(pattern); left != nil {
			t.Errorf("left behind: %v", left)
		}
	}
	h.must(h.agent.Stop())
	h.must(os.RemoveAll(h.agent.Store()))
	h.Node.Stop()
	h.must(h.Launch(t.Context()))
	h.start(old).expect(look, lookResult)
	for _, ref := range []string{extended, lazy} {
		h.start(ref).expect(look+"; cat big", lookResult+content)
	}
	before.expect("cat note", "before\n")
}

func (h *host) doctorSays(want string) {
	h.t.Helper()
	script := `mount --bind "$0" /etc/containerd && "$1" --config "$2" doctor; umount /etc/containerd`
	out, _ := h.agent.Command("sh", "-c", script, h.dir(), binary, filepath.Join(h.agent.Dir, "agent.yaml")).CombinedOutput()
	if !strings.Contains(string(out), want) {
		h.t.Errorf("doctor does not say %q:\n%s", want, out)
	}
}

// checkUsage asks what kubelet needs for eviction: the image file system, and the bytes that a container has written.
func (h *host) checkUsage(w workload, written uint64) {
	h.t.Helper()
	info, err := h.Images.ImageFsInfo(h.t.Context(), &cri.ImageFsInfoRequest{})
	h.must(err)
	dir, err := filepath.EvalSymlinks(info.ImageFilesystems[0].FsId.Mountpoint)
	if want := filepath.Join(h.agent.Store(), "state", "containerd"); err != nil || dir != want {
		h.t.Errorf("the image file system is %s, not %s: %v", dir, want, err)
	}
	h.until("containerd reports the container's writes", func() error {
		s, err := h.Runtime.ListContainerStats(h.t.Context(), &cri.ListContainerStatsRequest{Filter: &cri.ContainerStatsFilter{Id: w.container}})
		if err != nil || len(s.Stats) != 1 {
			return fmt.Errorf("%v: %w", s, err)
		}
		if used := s.Stats[0].WritableLayer.GetUsedBytes().GetValue(); used < written || used > written+1<<20 {
			return fmt.Errorf("%d bytes", used)
		}
		return nil
	})
}

func (h *host) mountCount(want int) error {
	out, _ := h.agent.Command("grep", "-F", " "+h.agent.Dir+"/mounts/", "/proc/mounts").Output()
	if strings.Count(string(out), "\n") != want {
		return fmt.Errorf("mounts:\n%s", out)
	}
	return nil
}

// TestInstallMirror installs the mirror where config_path is a list in an imported file, and the snapshotter is not
// overlayfs. It also restores a configuration with which containerd does not start.
func TestInstallMirror(t *testing.T) {
	t.Parallel()
	h := newStockHosts(t, 1)[0]
	text, err := os.ReadFile(h.Config())
	h.must(err)
	first, certs := filepath.Join(h.dir(), "first"), filepath.Join(h.dir(), "certs")
	site := strings.NewReplacer(certs, first+":"+certs, `"overlayfs"`, `"native"`, "'overlayfs'", "'native'").Replace(string(text))
	h.must(os.Mkdir(first, 0o755))
	h.must(os.WriteFile(filepath.Join(h.dir(), "site.toml"), []byte(site), 0o644))
	h.must(os.WriteFile(h.Config(), append([]byte("imports = [\"site.toml\"]\n"), text...), 0o644))

	was, err := os.ReadFile(h.Config())
	h.must(err)
	h.failedRestarts = 1
	out, restarts, err := h.tryInstall("--restart", "--snapshotter")
	if now, _ := os.ReadFile(h.Config()); err == nil || restarts != 2 || string(now) != string(was) {
		t.Errorf("after a failed restart: %v, %d restarts: %s\n%s", err, restarts, out, now)
	}

	h.install(1, "--restart")
	h.Origin.ResetLog()
	h.pull(h.Ref("pause"))
	for _, r := range h.Origin.Log(registry.Match{}) {
		if !strings.HasPrefix(r.Agent, "muster") {
			t.Errorf("%s %s came from %s", r.Method, r.Path, r.Agent)
		}
	}
	s, err := h.agent.Agent().Status(t.Context(), control.StatusRequest{})
	if blobs := h.Origin.Bytes(registry.Match{Kind: registry.Blob}); err != nil || blobs == 0 || s.Node.FromRegistries < blobs {
		t.Errorf("status counts %+v of the mirror's %d bytes: %v", s.Node, blobs, err)
	}

	h.install(1, "--restart", "--snapshotter")
	lazy := h.pushLayers("lazy", changes...)
	h.pull(lazy)
	h.deleteUpstream("lazy", "pause")
	h.install(1, "--restart") // the mirror alone again
	w := h.start(lazy)
	if w.expect(look, lookResult); w.snapshotter() != "native" {
		t.Errorf("the snapshotter is %s", w.snapshotter())
	}
	if out, _, err := h.tryInstall("--undo", "--restart"); err != nil {
		t.Errorf("undo: %v: %s", err, out)
	}
	if now, _ := os.ReadFile(h.Config()); string(now) != string(was) {
		t.Errorf("the configuration after undo:\n%s", now)
	}
	if left, _ := filepath.Glob(h.dir() + "/*.toml?*"); left != nil {
		t.Errorf("left behind: %v", left)
	}
}
