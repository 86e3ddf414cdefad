package agent_test

import (
	"cmp"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// TestHistories runs random jobs and faults on a small cluster. A seed fixes the events and their times, but not the order of
// goroutines or the agents' own random numbers.
func TestHistories(t *testing.T) {
	skipWholeAgentsIfShort(t)
	first := numberFromEnv(t, "MUSTER_SEED", "1")
	for i := range numberFromEnv(t, "MUSTER_TEST_HISTORIES", "40") {
		t.Run(fmt.Sprint(first+i), func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) { runHistory(t, dice{rand.New(rand.NewPCG(first+i, 0))}) })
		})
	}
}

func numberFromEnv(t testing.TB, name, byDefault string) uint64 {
	n, err := strconv.ParseUint(cmp.Or(os.Getenv(name), byDefault), 10, 64)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return n
}

func runHistory(t *testing.T, d dice) {
	h := newHistory(t, d)
	var events sync.WaitGroup
	schedule := func(event func(dice)) {
		d := d.fork()
		events.Go(func() { time.Sleep(d.delay()); event(d) })
	}
	moveTag := h.tagMove()
	if d.oneIn(3) { // the nodes have cached a version that the registry replaces, before it has a fault
		h.runToCompletion(d, h.request("first", computeNodes), computeNodes, func(dice) time.Duration { return 0 })
		moveTag(d)
		time.Sleep(time.Millisecond)
		d := d.fork()
		events.Go(func() { oneOf(d, h.registryFault, h.registryFault, h.registryOutage)(d) })
	} else if d.oneIn(2) {
		schedule(moveTag)
	}
	for i := range 1 + d.IntN(3) {
		job := oneOf(d, h.batchJob, h.batchJob, h.leasedStep, h.arrayJob)
		schedule(func(d dice) { job(d, fmt.Sprint("job", i)) })
	}
	for range oneOf(d, 0, 0, 0, 1, 2, 3) {
		schedule(oneOf(d, h.restart, h.partition, h.registryOutage, h.registryFault))
	}
	events.Wait()
	h.expectNoJobsLeft()

	time.Sleep(h.faults.untilRecovered())
	h.runToCompletion(d, h.request("last", computeNodes), computeNodes, func(dice) time.Duration { return 0 })
	h.checks.Wait()
	h.expectOneCopy()
	h.expectNoJobsLeft()
	h.stopAndExpectNoOpenFiles()
}

const controllerNode = "controller"

var (
	computeNodes = []string{"n0", "n1", "n2", "n3"}
	historyNodes = append([]string{controllerNode}, computeNodes...)
)

// A history is a cluster with gossip, and what has happened to it.
type history struct {
	*world
	began   time.Time
	nodes   map[string]*restartable
	faults  faultLog
	tag     tagLog
	checks  sync.WaitGroup // assertions that run beside the jobs
	content []byte         // of the layer, as pushed

	indexed bool        // jobs can start before the layer has arrived
	cached  atomic.Bool // a node has the whole image
	// These prevent "one copy", and are set only before the image is cached.
	interrupted atomic.Bool // a job was cancelled, which loses data in transit
}

// newHistory starts the cluster. Its image has one layer: a small one, or one that is just large enough for an attached index. With
// several small layers, concurrent jobs can take more than one copy; see docs/internals/virtual-time.md.
func newHistory(t *testing.T, d dice) *history {
	indexed, archiveSize := d.oneIn(5), 1<<20
	if indexed {
		archiveSize = 2*image.WholeBelow + 100<<10
	}
	h := &history{world: newWorld(t, archiveSize), indexed: indexed, nodes: map[string]*restartable{}}
	h.tag.submitted, h.tag.replaced = map[string]time.Time{}, map[ztoc.Digest]time.Time{}
	blob, err := layer(t, 1, archiveSize).Compressed()
	h.must(err)
	h.content, err = io.ReadAll(blob)
	h.must(err)
	if indexed {
		h.index()
	}
	link := memnet.Link{Rate: oneOf(d, h.size/3, 2*h.size, 20*h.size), Latency: oneOf[time.Duration](d, 1, 20, 100) * time.Millisecond}
	h.links.Host(registryHost).SetLink(link)
	for i, name := range historyNodes {
		h.nodes[name] = newRestartable(func() *node {
			return h.start(name, func(o *agent.Options) {
				h.joinGossip(i, o)
				o.FetchOn, o.ServeOthers, o.ExitCode = true, true, registryExitCode
				o.Scheduler = func(name string) bool { return name == controllerNode }
			})
		})
	}
	for _, name := range historyNodes {
		h.until(func() bool { return len(h.node(name).agent.Node().Gossip().Members()) == len(historyNodes) })
	}
	h.proxy.ResetLog()
	h.began = time.Now()
	h.logf("the registry has the link %+v; index attached: %v", link, indexed)
	return h
}

func (h *history) node(name string) *node { return h.nodes[name].current.Load() }

func (h *history) logf(format string, args ...any) {
	h.t.Helper()
	h.t.Logf("%s %s", time.Now().Format(logTime), fmt.Sprintf(format, args...))
}

// failUnlessFault fails the test, unless a fault explains the failure of something that began at the given time.
func (h *history) failUnlessFault(since time.Time, format string, args ...any) {
	h.t.Helper()
	if h.faults.affects(since) {
		h.logf("after a fault: "+format, args...)
		return
	}
	h.logf("FAILED: "+format, args...)
	h.t.Fail()
}

// jobsOn lists a node's jobs. It is empty while the agent is down.
func (h *history) jobsOn(name string) []control.JobStatus {
	asked := time.Now()
	status, err := h.node(name).client.Status(h.t.Context(), control.StatusRequest{})
	if err != nil {
		h.failUnlessFault(asked, "status of %s: %v", name, err)
	}
	return status.Jobs
}

// expectListedSoon is called when a node has verified the whole image. Later jobs find that copy only through the holder directory.
func (h *history) expectListedSoon(name string) {
	time.Sleep(time.Second)
	layer := h.layers[0].Digest
	holders := h.node(controllerNode).agent.Node().Holders(h.t.Context(), layer)[layer]
	if !slices.ContainsFunc(holders, func(p peer.Host) bool { return p.Name == name }) {
		h.failUnlessFault(h.began, "%s has had the image for a second, but the holders are %v", name, holders)
	}
}

func (h *history) expectOneCopy() {
	if h.interrupted.Load() || h.faults.affects(h.began) {
		return
	}
	h.logf("expecting exactly one copy")
	h.pulledOnce()
}

func (h *history) expectNoJobsLeft() {
	limit := 10 * time.Second
	if h.faults.affects(h.began) {
		limit = 65 * time.Minute // an announced job whose withdrawal was lost ends after an hour
	}
	hasJobs := func(name string) bool { return len(h.jobsOn(name)) > 0 }
	for began := time.Now(); slices.ContainsFunc(historyNodes, hasJobs) && time.Since(began) < limit; {
		time.Sleep(time.Second + time.Since(began)/10)
	}
	for _, name := range historyNodes {
		for _, j := range h.jobsOn(name) {
			h.t.Errorf("FAILED: %s has a job left after %v: %+v", name, limit, j)
		}
	}
}

func (h *history) stopAndExpectNoOpenFiles() {
	for _, name := range historyNodes {
		h.node(name).stop()
	}
	time.Sleep(time.Minute)
	descriptors, err := filepath.Glob("/proc/self/fd/*")
	h.must(err)
	for _, fd := range descriptors {
		path, _ := os.Readlink(fd) // another test may have closed it
		isOfNode := func(name string) bool { return strings.HasPrefix(path+"/", filepath.Join(h.dir, name)+"/") }
		if slices.ContainsFunc(historyNodes, isOfNode) {
			h.t.Errorf("FAILED: %s is still open", path)
		}
	}
	h.logf("the end")
}

// dice are the random choices of one goroutine.
type dice struct{ *rand.Rand }

func (d dice) fork() dice       { return dice{rand.New(rand.NewPCG(d.Uint64(), 0))} }
func (d dice) oneIn(n int) bool { return d.IntN(n) == 0 }

// delay is spread over the orders of magnitude of the agent's timeouts.
func (d dice) delay() time.Duration {
	return time.Duration(d.Float64() * oneOf(d, 0, 0.05, 1, 1, 5, 20, 90) * float64(time.Second))
}

// someNodes returns at least one compute node.
func (d dice) someNodes() (names []string) {
	for _, i := range d.Perm(len(computeNodes))[:1+d.IntN(len(computeNodes))] {
		names = append(names, computeNodes[i])
	}
	return names
}

// onEach calls f for all nodes concurrently, and waits.
func (d dice) onEach(nodes []string, f func(d dice, node string)) {
	var calls sync.WaitGroup
	for _, name := range nodes {
		d := d.fork()
		calls.Go(func() { f(d, name) })
	}
	calls.Wait()
}

func oneOf[T any](d dice, choices ...T) T { return choices[d.IntN(len(choices))] }
