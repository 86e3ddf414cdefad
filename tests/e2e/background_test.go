package e2e

import (
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestRestArrivesAfterLazyStart reads a file only after the registry has gone. Before that, the registry refuses the
// beginning of the background download.
func TestRestArrivesAfterLazyStart(t *testing.T) {
	t.Parallel()
	programs, err := toolboxLayer()
	noError(t, err)
	data := images.Layer(images.File("early", string(bigBody(9, 0))), images.File("late", string(bigBody(9, 1))))
	ref := made(t, "background", images.Image{Layers: []images.Blob{programs, data}})
	newHost(t, 0).must("index", "push", ref)

	run := func(env ...string) func(*host, string) func() string {
		return func(h *host, ref string) func() string {
			h.env = append(h.env, env...)
			dir := h.newDir()
			r := h.start("run", "--bind", dir+":/mnt", ref, "sh", "-c", "echo up; until [ -e /mnt/go ]; do sleep 0.1; done; cat /late")
			eventually(h.t, "the command starts", func() bool { return r.out.String() != "" })
			return func() string {
				noError(t, os.WriteFile(dir+"/go", nil, 0o644))
				r.end(h.t)
				return strings.TrimPrefix(r.out.String(), "up\n")
			}
		}
	}
	mount := func(h *host, ref string) func() string {
		dir := h.mount(ref)
		return func() string {
			b, _ := os.ReadFile(dir + "/late")
			return string(b)
		}
	}
	// All routes wait side by side, however few tests may run in parallel.
	type route struct {
		host  *host
		proxy *registry.Proxy
		read  func() string
	}
	routes := map[string]route{}
	for name, start := range map[string]func(*host, string) func() string{
		"run": run(), "rank": run("PMI_RANK=0", "PMI_SIZE=2"), "mount": mount,
		"restarted mount": func(h *host, ref string) func() string {
			read := mount(h, ref)
			for _, pid := range processesWith(h.store) {
				if strings.HasPrefix(commandLine(pid), "muster-mountd server") {
					noError(t, syscall.Kill(pid, syscall.SIGKILL))
				}
			}
			return read
		},
	} {
		h, p := newHost(t, 0), front(t)
		h.env = []string{"MUSTER_ORIGIN_PATIENCE=100ms"}
		p.Inject(blobs(data.Digest), 0, registry.Answer(http.StatusServiceUnavailable, ""))
		routes[name] = route{h, p, start(h, through(p, ref))}
	}
	for name, r := range routes {
		eventually(t, name+": the download begins", func() bool { return r.proxy.Count(blobs(data.Digest)) > 0 })
	}
	time.Sleep(2 * time.Second) // the outage outlasts origin.patience
	for _, r := range routes {
		r.proxy.Clear()
	}
	for name, r := range routes {
		eventually(t, name+": the image is cached", func() bool {
			var cache struct {
				Images []struct{ Size, Present int64 }
			}
			unmarshal(t, r.host.must("cache", "ls", "--json").stdout, &cache)
			return len(cache.Images) == 1 && cache.Images[0].Present == cache.Images[0].Size
		})
		noError(t, r.proxy.Down())
		if got := r.read(); got != string(bigBody(9, 1)) {
			t.Errorf("%s: read %d bytes without the registry", name, len(got))
		}
	}
}
