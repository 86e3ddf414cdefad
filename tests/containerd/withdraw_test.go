package containerd

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/agent/control"
	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// newKubeletHost starts a host whose containerd has the snapshotter, the mirror and the sandbox image.
func newKubeletHost(t *testing.T, settings map[string]string) *host {
	t.Helper()
	h := newStockHostsWith(t, 1, settings)[0]
	h.install(1, "--snapshotter", "--restart")
	h.pull(h.Ref("pause"))
	return h
}

// lists is what kubelet asks before it pulls.
func (h *host) lists(ref string) bool {
	h.t.Helper()
	got, err := h.Images.ImageStatus(h.t.Context(), &cri.ImageStatusRequest{Image: &cri.ImageSpec{Image: ref}})
	h.must(err)
	return got.Image != nil
}

func (h *host) status() control.Status {
	h.t.Helper()
	s, err := h.agent.Agent().Status(h.t.Context(), control.StatusRequest{})
	h.must(err)
	return s
}

func (h *host) awaitMetrics(unreadable, withdrawn int) {
	h.t.Helper()
	h.until("the metrics follow", func() error {
		out, err := h.agent.Command("curl", "-s", "http://"+metricsAddr+"/metrics").Output()
		for _, want := range []string{
			fmt.Sprint("muster_containerd_images_unreadable ", unreadable), fmt.Sprint("muster_containerd_images_withdrawn_total ", withdrawn),
		} {
			if !strings.Contains(string(out), "\n"+want+"\n") {
				return errors.Join(err, fmt.Errorf("no line %q", want))
			}
		}
		return nil
	})
}

func (h *host) awaitWithdrawn(ref, reason string) {
	h.t.Helper()
	h.until(ref+" is withdrawn", func() error {
		got := h.status().Withdrawn
		if h.lists(ref) || !slices.ContainsFunc(got, func(w control.WithdrawnImage) bool {
			return w.Image == ref && strings.Contains(w.Reason, reason)
		}) {
			return fmt.Errorf("withdrawn: %+v", got)
		}
		return nil
	})
}

func (h *host) collectGarbage() {
	h.t.Helper()
	h.ctr("leases", "create", "--id", "collect")
	h.ctr("leases", "rm", "--sync", "collect")
}

func (h *host) expectNoStart(container string) {
	h.t.Helper()
	out, err := h.Ctr(h.t.Context(), "-n", "k8s.io", "snapshots", "--snapshotter", "muster", "mounts", "/mnt", container)
	if err == nil || !strings.Contains(out, "has to be pulled again") {
		h.t.Errorf("the start of a container on an unreadable image: %v: %s", err, out)
	}
}

// stall keeps a layer from being downloaded, until the registry's faults are cleared.
func (h *host) stall(layer images.Blob) {
	h.Origin.Inject(registry.Match{Ref: layer.Digest}, 0, registry.Hang())
}

// TestRefusedImageIsWithdrawn loses the password of two incomplete images in a reboot. A container keeps the snapshots of one.
func TestRefusedImageIsWithdrawn(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, nil)
	one, oneContent := data("one", 5<<20)
	two, twoContent := data("two", 5<<20)
	used, unused := h.pushLayers("used", one), h.pushLayers("unused", two)
	h.pushIndex(used)
	h.pushIndex(unused)
	logins["basic"](h)
	h.stall(one)
	h.stall(two)
	h.must(errors.Join(h.pullAs(used, pullSecret), h.pullAs(unused, pullSecret)))
	h.ctr("containers", "create", "--snapshotter", "muster", used, "kept")
	h.reboot(func() {
		h.Origin.Clear()
		logins["basic"](h)
	})
	h.expectNoStart("kept")
	h.awaitWithdrawn(used, "not authorised")
	h.awaitWithdrawn(unused, "not authorised")
	h.awaitMetrics(1, 2)
	if !h.lists(h.Ref("pause")) {
		t.Error("a complete image was withdrawn")
	}

	h.must(errors.Join(h.pullAs(used, pullSecret), h.pullAs(unused, pullSecret)))
	h.start(used).expect("cat one", oneContent)
	h.start(unused).expect("cat two", twoContent)
	h.awaitComplete()
	h.awaitMetrics(0, 2)
}

// TestOutageWithdrawsNothing reboots while the registry is down. The download resumes without a container.
func TestOutageWithdrawsNothing(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, map[string]string{"origin.patience": "1s"})
	layer, content := data("file", 5<<20)
	ref := h.pushLayers("public", layer)
	h.pushIndex(ref)
	h.stall(layer)
	h.pull(ref)
	h.reboot(func() {
		h.Origin.Clear()
		h.Origin.Inject(registry.Match{}, 0, registry.Answer(503, ""))
		h.Origin.ResetLog()
	})
	h.until("the download has failed repeatedly", func() error {
		if n := h.Origin.Count(registry.Match{Ref: layer.Digest}); n < 5 {
			return fmt.Errorf("%d requests", n)
		}
		return nil
	})
	h.Origin.Clear()
	h.awaitComplete()
	h.awaitMetrics(0, 0)
	h.deleteUpstream("public")
	h.start(ref).expect("cat file", content)
}

// TestDeletedImageIsWithdrawn has the registry answer 404 for two incomplete images, for one of them only for a while.
func TestDeletedImageIsWithdrawn(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, nil)
	one, content := data("one", 5<<20)
	two, _ := data("two", 5<<20)
	restarting, deleted := h.pushLayers("restarting", one), h.pushLayers("deleted", two)
	h.pushIndex(restarting)
	h.pushIndex(deleted)
	var started atomic.Bool
	h.Origin.Inject(registry.Match{Ref: one.Digest, Where: func(*registry.Record) bool { return !started.Load() }}, 0, registry.Answer(503, ""))
	h.Origin.Inject(registry.Match{Ref: one.Digest}, 0, registry.Answer(404, ""))
	h.Origin.Inject(registry.Match{Ref: two.Digest}, 0, registry.Answer(404, ""))
	h.pull(restarting)
	pod := h.start(restarting)
	h.ctr("containers", "create", "--snapshotter", "muster", restarting, "late")
	started.Store(true)
	h.pull(deleted)
	h.awaitWithdrawn(deleted, "404")
	h.awaitWithdrawn(restarting, "404")
	h.awaitMetrics(1, 2)
	h.expectNoStart("late")
	h.Origin.ResetLog()
	h.Origin.Clear()
	h.must(benchlab.Wait(t.Context(), bound, func() error { // without a pull
		if h.Origin.Count(registry.Match{Ref: one.Digest, Status: 206}) == 0 {
			return errors.New("the download has not resumed")
		}
		return nil
	}))
	h.awaitMetrics(0, 2)
	pod.expect("cat one", content)
	h.ctr("snapshots", "--snapshotter", "muster", "mounts", "/mnt", "late")
}

// Another image keeps the lower snapshots of the withdrawn one, so the agent never forgets it.
func TestWithdrawnImageWithSharedLayerIsPulledAgain(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, nil)
	shared, _ := data("shared", 1<<10)
	top, content := data("top", 5<<20)
	other, _ := data("other", 1<<10)
	ref, neighbor := h.pushLayers("app", shared, top), h.pushLayers("neighbor", shared, other)
	h.pushIndex(ref)
	var pulled atomic.Bool
	h.Origin.Inject(registry.Match{Ref: top.Digest, Where: func(*registry.Record) bool { return !pulled.Load() }}, 0, registry.Answer(503, ""))
	h.Origin.Inject(registry.Match{Ref: top.Digest}, 0, registry.Answer(404, ""))
	h.pull(ref)
	h.pull(neighbor)
	pulled.Store(true)
	h.awaitWithdrawn(ref, "404")
	h.collectGarbage()
	h.awaitMetrics(0, 1)
	h.Origin.Clear()
	h.pull(ref)
	h.start(ref).expect("cat top", content)
}

// The registry loses an image's top layer while its base layer, which is all of another image, is still incomplete. The
// base layer is slow, so every retry of the whole image ends before it arrives.
func TestBaseOfDeletedImageIsPulledAgain(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, nil)
	shared, content := data("shared", 5<<20)
	top, _ := data("top", 5<<20)
	app, base := h.pushLayers("app", shared, top), h.pushLayers("base", shared)
	h.pushIndex(app)
	var pulled, withdrawn atomic.Bool
	h.Origin.Inject(registry.Match{Ref: shared.Digest, Where: func(*registry.Record) bool { return !withdrawn.Load() }}, 0, registry.Hang())
	h.Origin.Inject(registry.Match{Ref: shared.Digest}, 0, registry.Delay(5*time.Second))
	h.Origin.Inject(registry.Match{Ref: top.Digest, Where: func(*registry.Record) bool { return !pulled.Load() }}, 0, registry.Answer(503, ""))
	h.Origin.Inject(registry.Match{Ref: top.Digest}, 0, registry.Answer(404, ""))
	h.pull(app)
	h.pull(base)
	h.ctr("containers", "create", "--snapshotter", "muster", app, "kept")
	pulled.Store(true)
	h.awaitWithdrawn(app, "404")
	h.awaitWithdrawn(base, "404")
	withdrawn.Store(true)
	h.pull(base)
	h.until("the base layer is complete", func() error {
		jobs := h.status().Jobs
		if !slices.ContainsFunc(jobs, func(j control.JobStatus) bool {
			return strings.Contains(j.Image, "/app") && j.State.Ready == control.Complete
		}) {
			return fmt.Errorf("%+v", jobs)
		}
		return nil
	})
	h.pull(base) // it may have been withdrawn again meanwhile
	h.start(base).expect("cat shared", content)
}

// TestWrongDiffID pulls images that give their layer the diff ID of another image's.
func TestWrongDiffID(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		size     int
		settings map[string]string
	}{
		"lazy":     {size: 5 << 20},
		"small":    {size: 1 << 10},
		"unpacked": {size: 5 << 20, settings: map[string]string{"containerd.unpack": `"*"`}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newKubeletHost(t, c.settings)
			right, content := data("right", 1<<10)
			other, _ := data("other", c.size)
			plain := h.pushLayers("plain", other)
			good := h.pushLayers("good", right)
			other.DiffID = right.DiffID
			broken := h.pushLayers("broken", other)
			if name == "lazy" {
				h.pushIndex(broken)
				h.pull(broken)
				h.awaitWithdrawn(broken, "diff ID")
				h.awaitMetrics(0, 1)
			}
			if err := h.Pull(t.Context(), broken); err == nil || !strings.Contains(err.Error(), "diff id") {
				t.Errorf("the pull of the broken image: %v", err)
			}
			h.collectGarbage() // otherwise containerd 1.6 may collect the failed pull's base layer under the next pull
			h.pull(good)
			h.start(good).expect("cat right; test ! -e other", content)
			h.pull(plain)
			h.start(plain).expect("wc -c <other", fmt.Sprintln(c.size))
		})
	}
}

// Two images give one diff ID to different layers, and the first one's download is stalled.
func TestContainersWaitForAContestedDiffID(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"wrong", "recompressed"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newKubeletHost(t, nil)
			right, content := data("right", 5<<20)
			first, _ := data("other", 5<<20)
			if name == "recompressed" {
				archive, err := images.Gunzip(right)
				h.must(err)
				first = images.NewLayer(right.MediaType, images.GzipStored(archive), archive)
			}
			first.DiffID = right.DiffID
			lazy, good := h.pushLayers("first", first), h.pushLayers("good", right)
			h.pushIndex(lazy)
			release := make(chan struct{})
			h.Origin.Inject(registry.Match{Ref: first.Digest}, 0, registry.Hold(release))
			h.pull(lazy)
			if err := h.create(lazy); err != nil {
				t.Errorf("a container of the only image with that diff ID: %v", err)
			}
			h.pull(good)
			if err := h.create(good); err == nil || !strings.Contains(err.Error(), first.Digest+" is not verified yet") {
				t.Errorf("a container on the other image's layer: %v", err)
			}
			close(release)
			if name == "wrong" {
				h.awaitWithdrawn(lazy, "diff ID") // the two have one config, and so are one image for containerd
				h.collectGarbage()
				h.pull(good)
			}
			h.until("a container can be created", func() error { return h.create(good) })
			h.start(good).expect("cat right; test ! -e other", content)
		})
	}
}

// create creates a container and removes it, without reading its image.
func (h *host) create(ref string) error {
	h.n++
	sandbox, pod := h.pod(h.t.Context(), fmt.Sprint("pod", h.n))
	defer workload{h: h, sandbox: sandbox}.remove()
	_, err := h.Runtime.CreateContainer(h.t.Context(), &cri.CreateContainerRequest{PodSandboxId: sandbox, SandboxConfig: pod, Config: &cri.ContainerConfig{
		Metadata: &cri.ContainerMetadata{Name: "c"}, Image: &cri.ImageSpec{Image: ref},
	}})
	return err
}

// A wrong diff ID is also found in an image whose pull never ends, because other pulls already share its snapshots.
func TestWrongDiffIDOfUnfinishedPull(t *testing.T) {
	t.Parallel()
	h := newKubeletHost(t, nil)
	right, content := data("right", 1<<10)
	other, _ := data("other", 5<<20)
	withheld, _ := data("withheld", 5<<20)
	other.DiffID = right.DiffID
	good, broken := h.pushLayers("good", right), h.pushLayers("broken", other, withheld)
	h.stall(withheld)
	if err := h.pullAs(broken, nil); err == nil {
		t.Fatal("the pull of the broken image has succeeded")
	}
	if log, _ := os.ReadFile(h.agent.Log()); strings.Contains(string(log), "a stage failed") {
		t.Error("the pull ended only when its download timed out")
	}
	h.collectGarbage()
	h.pull(good)
	h.start(good).expect("cat right; test ! -e other", content)
}
