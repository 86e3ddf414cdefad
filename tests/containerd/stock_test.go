package containerd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/containerd/node"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// metricsAddr is in each host's own network namespace.
const metricsAddr = "127.0.0.1:9464"

// newStockHosts starts agents with mirrors, and containerds that do not know muster yet.
func newStockHosts(t *testing.T, n int) []*host {
	t.Helper()
	return newStockHostsWith(t, n, nil)
}

func newStockHostsWith(t *testing.T, n int, settings map[string]string) (hosts []*host) {
	t.Helper()
	l, err := lab.New(t.Context(), lab.Options{Hosts: n, Binary: binary})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	set := map[string]string{"mirror.listen": "127.0.0.1:746", "agent.metrics": metricsAddr}
	maps.Copy(set, settings)
	if err := l.Start(t.Context(), lab.StartOptions{Alone: n == 1, Set: set}); err != nil {
		t.Fatal(err)
	}
	for _, agent := range l.Hosts {
		h := &host{Lab: l, t: t, agent: agent, set: set}
		t.Cleanup(h.logOnFailure)
		if h.Node, err = node.Start(t.Context(), agent, h.dir(), node.Options{Pause: h.Ref("pause"), Stock: true}); err != nil {
			t.Fatal(err)
		}
		hosts = append(hosts, h)
	}
	hosts[0].pause()
	return hosts
}

func (h *host) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// tryInstall runs 'muster install containerd', with a systemctl that has the test restart containerd.
func (h *host) tryInstall(args ...string) (out string, restarts int, err error) {
	h.t.Helper()
	dir := h.t.TempDir()
	asked, done := filepath.Join(dir, "asked"), filepath.Join(dir, "done")
	h.must(syscall.Mkfifo(asked, 0o600))
	h.must(syscall.Mkfifo(done, 0o600))
	script := fmt.Sprintf("#!/bin/sh\necho \"$*\" >%s\nread status <%s\nexit $status\n", asked, done)
	h.must(os.WriteFile(filepath.Join(dir, "systemctl"), []byte(script), 0o755))
	cmd := h.agent.Command("env", append([]string{
		"PATH=" + dir + ":" + os.Getenv("PATH"), binary, "--config", filepath.Join(h.agent.Dir, "agent.yaml"),
		"install", "containerd", "--conf", h.Config(),
	}, args...)...)
	var output []byte
	ended := make(chan error, 1)
	go func() {
		var err error
		output, err = cmd.CombinedOutput()
		ended <- err
		_ = os.WriteFile(asked, nil, 0)
	}()
	for {
		request, err := os.ReadFile(asked)
		if h.must(err); len(request) == 0 {
			err = <-ended
			return string(output), restarts, err
		}
		if string(request) != "restart containerd\n" {
			h.t.Errorf("systemctl %s", request)
		}
		restarts++
		h.Node.Stop()
		status := "0\n"
		if h.failedRestarts--; h.failedRestarts >= 0 || h.Launch(h.t.Context()) != nil {
			status = "1\n"
		}
		h.must(os.WriteFile(done, []byte(status), 0))
	}
}

func (h *host) install(restarts int, args ...string) string {
	h.t.Helper()
	out, got, err := h.tryInstall(args...)
	if err != nil || got != restarts {
		h.t.Fatalf("install containerd %v: %v, %d restarts instead of %d:\n%s", args, err, got, restarts, out)
	}
	return out
}

// data is a layer with a file of random bytes, and the file's content.
func data(name string, size int) (images.Blob, string) {
	var seed [32]byte
	copy(seed[:], name)
	b := make([]byte, size)
	_, _ = rand.NewChaCha8(seed).Read(b)
	return images.Layer(images.File(name, string(b))), string(b)
}

// waiting is an image with the layers, and below them a program that only waits.
func waiting(layers []images.Blob) images.Image {
	program := images.Layer(images.Dir("."), images.Waiter("wait"))
	return images.Image{Layers: append([]images.Blob{program}, layers...), Config: images.RunConfig{Cmd: []string{"/wait"}}}
}

// pushLayers pushes a waiting image.
func (h *host) pushLayers(name string, layers ...images.Blob) (ref string) {
	h.t.Helper()
	dir := h.t.TempDir()
	h.must(images.WriteImage(dir, waiting(layers)))
	ref, err := h.Push(h.t.Context(), name, dir)
	h.must(err)
	return ref
}

// pushMultiPlatform is pushLayers with an image index above the manifest.
func (h *host) pushMultiPlatform(name string, layers ...images.Blob) (ref string) {
	h.t.Helper()
	dir := h.t.TempDir()
	manifest, err := images.AddImage(dir, waiting(layers))
	manifest.Platform = &images.Platform{Architecture: "amd64", OS: "linux"}
	index := images.NewBlob(images.MediaIndex, images.IndexJSON(manifest))
	h.must(errors.Join(err, images.AddBlob(dir, index), images.WriteTag(dir, index.Descriptor)))
	ref, err = h.Push(h.t.Context(), name, dir)
	h.must(err)
	return ref
}

// pushIndex publishes an image's index, without using the agent's cache.
func (h *host) pushIndex(ref string, flags ...string) {
	h.t.Helper()
	dir := h.t.TempDir()
	cmd := h.agent.Command("env", "HOME="+dir, "MUSTER_STORE_DIR="+dir+"/store", "MUSTER_ORIGIN_PLAIN_HTTP="+lab.OriginAddr,
		binary, "index", "push", ref)
	cmd.Args = append(cmd.Args, flags...)
	if out, err := cmd.CombinedOutput(); err != nil {
		h.t.Fatalf("index push: %v: %s", err, out)
	}
}

// deleteUpstream makes the registry forget repositories.
func (h *host) deleteUpstream(names ...string) {
	for _, name := range names {
		h.Origin.Inject(registry.Match{Repo: name}, 0, registry.Answer(404, `{"errors":[{"code":"NAME_UNKNOWN"}]}`))
	}
}

// awaitComplete waits until the agent has all bytes of containerd's images.
func (h *host) awaitComplete() {
	h.t.Helper()
	h.until("the images are complete", func() error {
		s, err := h.agent.Agent().Status(h.t.Context(), control.StatusRequest{})
		for _, j := range s.Jobs {
			if j.State.Ready != control.Complete {
				return fmt.Errorf("%+v", j)
			}
		}
		return err
	})
}

// A workload is a pod with one container.
type workload struct {
	h                  *host
	sandbox, container string
}

// start runs a pod as kubelet does when the image is present: without a pull.
func (h *host) start(ref string) workload {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	h.n++
	sandbox, pod := h.pod(ctx, fmt.Sprint("pod", h.n))
	made, err := h.Runtime.CreateContainer(ctx, &cri.CreateContainerRequest{PodSandboxId: sandbox, SandboxConfig: pod, Config: &cri.ContainerConfig{
		Metadata: &cri.ContainerMetadata{Name: "c"}, Image: &cri.ImageSpec{Image: ref},
		Linux: &cri.LinuxContainerConfig{SecurityContext: &cri.LinuxContainerSecurityContext{
			NamespaceOptions: &cri.NamespaceOption{Network: cri.NamespaceMode_NODE},
		}},
	}})
	h.must(err)
	_, err = h.Runtime.StartContainer(ctx, &cri.StartContainerRequest{ContainerId: made.ContainerId})
	h.must(err)
	return workload{h, sandbox, made.ContainerId}
}

// sh runs a script of the host in the container's root directory.
func (w workload) sh(script string) string {
	w.h.t.Helper()
	for line := range strings.Lines(w.h.ctr("tasks", "ls")) {
		if f := strings.Fields(line); len(f) == 3 && f[0] == w.container && f[2] == "RUNNING" {
			out, err := w.h.agent.Command("sh", "-ec", "cd /proc/"+f[1]+"/root; "+script).CombinedOutput()
			if err != nil {
				w.h.t.Fatalf("%s: %v: %.500s", script, err, out)
			}
			return string(out)
		}
	}
	w.h.t.Fatalf("container %s is not running", w.container)
	return ""
}

func (w workload) expect(script, want string) {
	w.h.t.Helper()
	if got := w.sh(script); got != want {
		w.h.t.Errorf("%s: %.200q (%d bytes), want %.200q", script, got, len(got), want)
	}
}

func (w workload) snapshotter() string {
	_, rest, _ := strings.Cut(w.h.ctr("containers", "info", w.container), `"Snapshotter": "`)
	name, _, _ := strings.Cut(rest, `"`)
	return name
}

func (w workload) remove() {
	w.h.t.Helper()
	_, err := w.h.Runtime.StopPodSandbox(w.h.t.Context(), &cri.StopPodSandboxRequest{PodSandboxId: w.sandbox})
	w.h.must(err)
	_, err = w.h.Runtime.RemovePodSandbox(w.h.t.Context(), &cri.RemovePodSandboxRequest{PodSandboxId: w.sandbox})
	w.h.must(err)
}
