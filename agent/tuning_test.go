package agent_test

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	tuningArchive = 192 << 20 // about 100 MB when compressed
	tuningRead    = 128 << 10
)

// A tuningScenario is a program that makes scattered reads while its image is downloading.
type tuningScenario struct {
	name            string
	nodes           int // 0: a command without an agent
	registry, peers memnet.Link
	reads           int // 0: the run ends when the image is warm
}

// A tuningResult has the times of one run, on the slowest node.
type tuningResult struct{ warm, reads, longestRead, complete time.Duration }

// TestTuningScenarios prints the modelled figures of docs/internals/tuning.md.
func TestTuningScenarios(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("a measurement that takes minutes; set MUSTER_LONG=1")
	}
	slow := memnet.Link{Rate: 100 * registry.Mbit, Latency: time.Millisecond}
	gigabit := memnet.Link{Rate: registry.Gbit, Latency: defaultLink.Latency}
	distant := memnet.Link{Rate: registry.Gbit, Latency: 40 * time.Millisecond}
	for _, s := range []tuningScenario{
		{name: "one-seed", nodes: 1, registry: slow, peers: defaultLink, reads: 20},
		{name: "four-seeds", nodes: 4, registry: slow, peers: defaultLink, reads: 20},
		{name: "sixteen-nodes", nodes: 16, registry: slow, peers: defaultLink},
		{name: "slow-peers", nodes: 4, registry: defaultLink, peers: gigabit, reads: 20},
		{name: "command", registry: distant, reads: 100},
	} {
		runInVirtualTime(t, s.name, func(t *testing.T) { s.measure(t) })
	}
}

// BenchmarkReadsBesideDownload is the scenario one-seed on the real clock, with TCP on loopback to the registry.
func BenchmarkReadsBesideDownload(b *testing.B) {
	for b.Loop() {
		tuningScenario{nodes: 1, registry: memnet.Link{Rate: 100 * registry.Mbit}, reads: 20}.measure(b)
	}
}

// measure logs the means of several runs. Each has empty caches and its own sequence of reads.
func (s tuningScenario) measure(t testing.TB) {
	w := newWorld(t, tuningArchive)
	var profile lazyfs.Profile
	for start := int64(0); start < tuningArchive; start += tuningArchive / 10 {
		profile.Ranges = append(profile.Ranges, lazyfs.ProfileRange{Start: start, End: start + tuningArchive/100})
	}
	w.indexWithProfile(image.WholeBelow, profile)
	if w.isVirtual() {
		w.links.Host(registryHost).SetLink(s.registry)
		for i := range s.nodes {
			w.links.Host(fmt.Sprint("n", i)).SetLink(s.peers)
		}
	} else {
		w.proxy.SetRate(s.registry.Rate)
	}
	w.proxy.ResetLog()
	run, runs := s.runJob, numberFromEnv(t, "MUSTER_TEST_RUNS", "8")
	if s.nodes == 0 {
		run = s.runCommand
	}
	var sum tuningResult
	for seed := range runs {
		r := run(w, seed)
		t.Logf("run %d: warm %v, reads %v", seed, r.warm.Round(time.Millisecond), r.reads.Round(time.Millisecond))
		sum = tuningResult{sum.warm + r.warm, sum.reads + r.reads, sum.longestRead + r.longestRead, sum.complete + r.complete}
	}
	mean := func(d time.Duration) float64 { return d.Seconds() / float64(runs) }
	t.Logf("mean: warm %.3f s, reads %.3f s, longest read %.3f s, complete %.3f s, %.3f copies",
		mean(sum.warm), mean(sum.reads), mean(sum.longestRead), mean(sum.complete), float64(w.layerBytes())/float64(w.size)/float64(runs))
}

// runJob stages the image until it is warm. Then all nodes make the same reads, and wait for each other after each one.
func (s tuningScenario) runJob(w *world, seed uint64) (result tuningResult) {
	nodes := w.swarm(s.nodes, defaultTimeouts)
	defer w.removeNodes(nodes)
	began, q := time.Now(), control.StageRequest{Job: "job", Ready: control.Warm, NoMount: true, UID: -1}
	w.prologs(nodes, q)
	result.warm = time.Since(began)
	if s.reads == 0 {
		return result
	}
	result.reads, result.longestRead = s.timeReads(w, seed, func(r ztoc.Range) error {
		read := control.ReadRequest{Job: agent.OrderID(q.Job, w.image), Blob: w.layers[0], Range: r}
		return errors.Join(cluster.FanOut(nodes, len(nodes), func(n *node) error { return n.readAndDiscard(read) })...)
	})
	for _, n := range nodes {
		w.until(func() bool { return n.store.Present(w.layers[0]) >= w.size })
	}
	result.complete = time.Since(began)
	return result
}

// removeNodes stops agents and deletes their caches.
func (w *world) removeNodes(nodes []*node) {
	var stopping sync.WaitGroup
	for _, n := range nodes {
		stopping.Go(n.stop)
	}
	stopping.Wait()
	for _, n := range nodes {
		w.must(os.RemoveAll(filepath.Join(w.dir, n.name)))
	}
}

func (n *node) readAndDiscard(q control.ReadRequest) error {
	body, err := n.client.Read(n.world.t.Context(), q)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.CopyN(io.Discard, body, q.Range.Len())
	return err
}

// runCommand opens the image as the Apptainer wrapper does. It mounts nothing, so the startup profile is not fetched.
func (s tuningScenario) runCommand(w *world, seed uint64) (result tuningResult) {
	dir := filepath.Join(w.dir, "command")
	defer os.RemoveAll(dir)
	st, err := store.Open(dir, store.Options{Quota: 1 << 30})
	w.must(err)
	defer st.Close()
	ctx, began := w.t.Context(), time.Now()
	img, err := image.Open(ctx, image.Options{Repo: w.repositoryOn("n0"), Store: st})
	w.must(err)
	defer img.Close()
	result.warm = time.Since(began)
	go img.PrefetchAfterStartup(ctx)
	result.reads, result.longestRead = s.timeReads(w, seed, func(r ztoc.Range) error {
		return img.Config().Blobs.ReadAt(ctx, w.layers[0], make([]byte, r.Len()), r.Start, ztoc.Demand)
	})
	w.until(func() bool { return st.Present(w.layers[0]) >= w.size })
	result.complete = time.Since(began)
	return result
}

func (s tuningScenario) timeReads(w *world, seed uint64, read func(ztoc.Range) error) (total, longest time.Duration) {
	random := rand.New(rand.NewPCG(seed, 0))
	for range s.reads {
		began, start := time.Now(), random.Int64N(w.size-tuningRead)
		w.must(read(ztoc.Range{Start: start, End: start + tuningRead}))
		total, longest = total+time.Since(began), max(longest, time.Since(began))
	}
	return total, longest
}
