package cluster

import (
	"context"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// A limitedResponse stalls when the bytes that all responses share are used up.
type limitedResponse struct {
	http.ResponseWriter
	ctx  context.Context
	left *atomic.Int64
}

func (w limitedResponse) Write(b []byte) (int, error) {
	if w.left.Add(-int64(len(b))) < 0 {
		<-w.ctx.Done()
		return 0, w.ctx.Err()
	}
	return w.ResponseWriter.Write(b)
}

// The image has no index of its own. The second cluster never gets more than a third of it.
func TestNewClusterStartsWithAThirdOfTheImage(t *testing.T) {
	handler, err := registry.NewHandler(t.TempDir(), registry.Options{Referrers: true})
	must(t, err)
	var left atomic.Int64
	left.Store(1 << 60)
	c := newClusterWith(t, lab.Options{Hosts: 4, Upstream: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		handler.ServeHTTP(limitedResponse{w, r.Context(), &left}, r)
	})})
	layout, err := images.Get("debian-python")
	must(t, err)
	server := httptest.NewServer(handler)
	defer server.Close()
	_, err = registry.Push(t.Context(), server.Listener.Addr().String()+"/python:latest", layout, "")
	must(t, err)
	layers, err := images.ReadLayout(layout)
	must(t, err)
	i := image{ref: c.Ref("python")}
	for _, l := range layers {
		i.size += l.Size
	}

	location := t.TempDir()
	run := func(nodes []*lab.Host) {
		c.start(lab.StartOptions{Set: map[string]string{"index.location": location}}, nodes...)
		for n, state := range c.stage(nodes[0], 0, i, "--job", "job", "--hosts", c.Names(nodes...), "--ready", "mounted").Hosts {
			if got := outputOf(t, nodes[n].Command("chroot", state.Mount, "python3", "-B", "-c", "import json, ssl; print(6 * 7)")); got != "42\n" {
				t.Errorf("%s printed %q", state.Host, got)
			}
		}
	}
	first, second := c.Hosts[:2], c.Hosts[2:]
	run(first)
	if _, stderr, code, err := first[0].Muster(t.Context(), "unstage", "job"); err != nil || code != 0 {
		t.Fatalf("exit code %d, %v: %s", code, err, stderr)
	}
	until(t, "the index and the profile are published", func() bool {
		entries, _ := filepath.Glob(location + "/muster-1-*")
		return len(entries) == 2
	})
	must(t, first[0].Stop(), first[1].Stop())

	left.Store(i.size / 3)
	run(second)
}
