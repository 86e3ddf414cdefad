package agent_test

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A panickingRepository calls at before each operation.
type panickingRepository struct {
	origin.Repository
	at func(site string)
}

func (r panickingRepository) Resolve(ctx context.Context, platform string) (origin.Image, error) {
	r.at("resolving")
	return r.Repository.Resolve(ctx, platform)
}

func (r panickingRepository) Blob(ctx context.Context, d ztoc.Digest, part ztoc.Range) (io.ReadCloser, error) {
	r.at("requesting a blob")
	body, err := r.Repository.Blob(ctx, d, part)
	return panickingBody{body, r.at}, err
}

type panickingBody struct {
	io.ReadCloser
	at func(site string)
}

func (b panickingBody) Read(p []byte) (int, error) {
	b.at("reading a blob")
	return b.ReadCloser.Read(p)
}

// Every node runs into the same fault, as all would for a request that has one.
func TestPanicFailsOnlyItsRequest(t *testing.T) {
	t.Parallel()
	for _, site := range []string{"checking the request", "opening the repository", "resolving", "requesting a blob", "reading a blob"} {
		t.Run(site, func(t *testing.T) {
			t.Parallel()
			w, faulty := newWorld(t, 200<<10), newWorld(t, 1<<10, 300<<10)
			at := func(image, now string) {
				if now == site && strings.HasPrefix(image, faulty.proxy.Addr+"/") {
					panic("on purpose")
				}
			}
			nodes := w.swarm(3, func(_ int, o *agent.Options) {
				open := o.Repository
				o.Images = func(image string) error { at(image, "checking the request"); return nil }
				o.Repository = func(image string, secret map[string]string) (origin.Repository, error) {
					at(image, "opening the repository")
					repo, err := open(image, secret)
					return panickingRepository{repo, func(now string) { at(image, now) }}, err
				}
			})
			q := control.StageRequest{Job: "faulty", Image: faulty.image, Hosts: hosts(3), Ready: control.Complete, UID: -1, NoMount: true}
			r, err := nodes[0].client.Stage(t.Context(), q, nil)
			if err != nil && !strings.Contains(err.Error(), "internal error: on purpose") {
				t.Errorf("the request failed with %v", err)
			}
			if err == nil {
				for _, h := range r.Hosts {
					if !strings.Contains(h.Error, "internal error: on purpose") {
						t.Errorf("%s: phase %s, error %q", h.Host, h.Phase, h.Error)
					}
				}
			}

			if r := w.stage(nodes[0], 3, nil); r.Failed > 0 {
				t.Fatalf("the next job failed on %d nodes", r.Failed)
			}
			for _, n := range nodes {
				w.verify(n)
			}
		})
	}
}
