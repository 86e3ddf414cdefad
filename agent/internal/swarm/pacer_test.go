package swarm

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// daemonOwner classifies requests as the daemon's Owner does.
type daemonOwner struct{ noOwner }

func (daemonOwner) Unscheduled(q resolve.Request) bool { return q.FromContainerd() }

// newIdleJob returns a job that has a plan for one layer and is not running. The situation parameter holds keywords, such as "member", that
// select the job's state.
func newIdleJob(t *testing.T, q resolve.Request, situation string) *Job {
	is := func(word string) bool { return strings.Contains(situation, word) }
	sw := newSwarm(t, peer.NewMemory(), "here", nil)
	if !is("member") {
		sw.Owner = daemonOwner{}
	}
	if is("trust-self") {
		sw.o.Trust = indexer.TrustSelf
	}
	sw.o.FetchOn = is("fetch-on")
	sw.Tasks.Set("another", is("tasks"))

	q.Image, q.Hosts = "127.0.0.1:1/app:1", []peer.Host{{Name: "here", Addr: "here:1"}}
	layer := planner.Blob{BlobRef: ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("layer")), Size: 5}, Kind: planner.Layer}
	if is("file") {
		q.Image, layer.Digest = filepath.Join(t.TempDir(), "app.sif"), ztoc.IdentityOf("app")
		nodetest.Check(t, os.WriteFile(q.Image, nil, 0o600))
	}
	if is("startup-set") {
		layer.First = []ztoc.Range{{End: layer.Size}}
	}
	if is("two-nodes") {
		q.Hosts = append(q.Hosts, peer.Host{Name: "there", Addr: "there:1"})
	}
	j := sw.newJob("job", q)
	givePlan(t, j, layer, !is("unindexed"))
	if !q.Announced {
		close(j.request.claimed)
	}
	if is("done") {
		j.Progress.Update(func(s *control.HostState) { s.Phase = control.PhaseDone })
	}
	if is("model-read") {
		j.pacer.rawMiss.Store(new(time.Now().Add(time.Hour)))
	}
	if is("nobody-waits") {
		j.seedLeases.update("there", seedLease{})
	}
	if is("missed") {
		j.pacer.noteMiss(layer.Digest, false)
	}
	sw.Tasks.Set(q.Job, is("starting"))
	if is("earlier") {
		sw.Tasks.running[q.Job] = time.Now().Add(-startup.Period)
	}
	if is("long-ago") {
		sw.Tasks.running[q.Job] = time.Now().Add(-startup.MaxPeriod)
	}
	j.pacer.needed.Store(is("layer-needed"))
	return j
}

// givePlan gives j a plan for a single-layer image, and caches the image's metadata.
func givePlan(t *testing.T, j *Job, layer planner.Blob, indexed bool) {
	spec := &planner.JobSpec{Planner: planner.Version, Job: j.ID, Image: j.Request().Image, Manifest: ztoc.DigestOf(nil)}
	for _, h := range j.Request().Hosts {
		spec.Hosts = append(spec.Hosts, planner.Host{Name: h.Name, Addr: h.Addr})
	}
	generated := resolve.Generated{}
	add := func(kind planner.Kind, content string) ztoc.Digest {
		ref := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte(content)), Size: int64(len(content))}
		spec.Blobs, generated[ref.Digest] = append(spec.Blobs, planner.Blob{BlobRef: ref, Kind: kind}), []byte(content)
		return ref.Digest
	}
	add(planner.Meta, "image")
	if indexed {
		layer.Ztoc = add(planner.Table, "index")
	}
	spec.Blobs = append(spec.Blobs, layer)
	encoded, err := spec.Encode()
	nodetest.Check(t, err)
	j.resolution.Offer(resolve.Replan(encoded))
	nodetest.Check(t, j.resolution.Run(j.ctx, j.Request(), func(p *resolve.Plan, _ resolve.Generated) error { return j.use(p, generated) }))
	close(j.finished)
	t.Cleanup(func() {
		j.cancel(errUnstaged)
		j.release()
	})
}

// scheduleOf lists what holds a job's background work back.
func scheduleOf(j *Job) string {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	var words []string
	add := func(word string, applies bool) {
		if applies {
			words = append(words, word)
		}
	}
	add("budgeted", j.Background())
	add("paused", j.pacer.awaitPause(ended, true) == nil)
	add("after-startup", j.pacer.yieldToContainer(ended) != nil)
	add("on-demand", j.pacer.schedule().OnDemand)
	add("hashing-yields", j.pacer.schedule().HashingYields)
	add("download-yields", j.pacer.schedule().DownloadYields)
	return strings.Join(words, " ")
}

func TestScheduleOfEachKindOfJob(t *testing.T) {
	var (
		mount      = resolve.Request{Job: "1", UID: 1000, Ready: control.Mounted}
		complete   = resolve.Request{Job: "1", UID: 1000, Ready: control.Complete}
		announced  = resolve.Request{Job: "1", UID: 1000, Ready: control.Complete, Announced: true}
		cacheOnly  = resolve.Request{Job: "1", UID: 1000, Ready: control.Complete, NoMount: true}
		lease      = resolve.Request{Job: "1", UID: 1000, Ready: control.Mounted, NoMount: true, Leased: true}
		task       = resolve.Request{Job: "1", UID: 1000, Ready: control.Mounted, NoMount: true}
		prestage   = resolve.Request{Job: prestageJob, Ready: control.Complete, NoMount: true}
		delegated  = resolve.Request{Job: "1", UID: 1000, Ready: control.Complete, NoMount: true, Delegation: "x"}
		container  = resolve.Request{Job: resolve.ContainerdJob, Ready: control.Mounted}
		unpack     = resolve.Request{Job: resolve.ContainerdJob, Ready: control.Complete, NoMount: true}
		namedAlike = resolve.Request{Job: resolve.ContainerdJob, UID: 1000, Ready: control.Mounted}
	)
	for _, c := range []struct {
		request         resolve.Request
		situation, want string
	}{
		{mount, "", ""},
		{mount, "fetch-on done starting", "budgeted hashing-yields"},
		{mount, "fetch-on done starting startup-set", "budgeted hashing-yields download-yields"},
		{mount, "fetch-on done starting unindexed", "budgeted"},
		{mount, "fetch-on done starting startup-set model-read", ""},
		{mount, "fetch-on starting startup-set", ""},
		{mount, "fetch-on done tasks startup-set", "budgeted"},
		{mount, "fetch-on done earlier missed", "budgeted hashing-yields"},
		{mount, "fetch-on done earlier missed startup-set", "budgeted"},
		{mount, "fetch-on done earlier", "budgeted"},
		{mount, "fetch-on done long-ago missed", "budgeted"},
		{mount, "file", ""},
		{complete, "tasks", ""},
		{complete, "done", ""},
		{complete, "tasks done", "budgeted paused"},
		{complete, "tasks done fetch-on", "budgeted"},
		{complete, "tasks done model-read", "paused"},
		{announced, "", ""},
		{announced, "tasks", "budgeted paused"},
		{cacheOnly, "tasks", "paused"},
		{prestage, "", ""},
		{prestage, "tasks", "budgeted paused"},
		{delegated, "tasks", ""},
		{delegated, "nobody-waits", "budgeted"},
		{delegated, "tasks nobody-waits", "budgeted"},
		{lease, "tasks", ""},
		{lease, "tasks done", "budgeted paused"},
		{lease, "file", "on-demand"},
		{lease, "file unindexed", "on-demand"},
		{lease, "file two-nodes", ""},
		{task, "member two-nodes", ""},
		{task, "member two-nodes file", "on-demand"},
		{task, "member two-nodes file unindexed", ""},
		{cacheOnly, "member two-nodes file", ""},
		{announced, "member two-nodes file", "on-demand"},
		{container, "", "after-startup"},
		{container, "tasks done", "budgeted after-startup"},
		{container, "layer-needed", ""},
		{container, "layer-needed done", "after-startup"},
		{container, "unindexed", ""},
		{container, "trust-self", ""},
		{unpack, "tasks", ""},
		{namedAlike, "tasks done", "budgeted paused"},
	} {
		if got := scheduleOf(newIdleJob(t, c.request, c.situation)); got != c.want {
			t.Errorf("%+v, %q: got %q, want %q", c.request, c.situation, got, c.want)
		}
	}
}

func TestOnlyALazyJobWaitsForALayerBeforeHashingIt(t *testing.T) {
	q := resolve.Request{Job: "1", UID: 1000, Ready: control.Mounted}
	j := newIdleJob(t, q, "done")
	layer := j.Session.Blobs[j.Session.Plan.Layers[0]]
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if j.pacer.awaitLayer(ended, layer) == nil {
		t.Error("a lazy job hashes a layer that has not arrived")
	}

	waited := make(chan error)
	go func() { waited <- j.pacer.awaitLayer(t.Context(), layer) }()
	q.Ready = control.Complete
	j.request.merge(q, j.Progress)
	if err := <-waited; err != nil {
		t.Errorf("after a request for the complete image: %v", err)
	}
}
