package open

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/tests/registry"
)

func TestRouteOfEachReason(t *testing.T) {
	step := facts{sharing: true, parallel: true}
	with := func(change func(*facts)) facts { f := step; change(&f); return f }
	for _, c := range []struct {
		facts  facts
		route  route
		reason reason
		says   string
	}{
		{facts{agent: true, parallel: true}, direct, sharingOff, ""},
		{facts{sharing: true, agent: true, unsharedFile: true}, direct, fileOnOneNode, ""},
		{facts{sharing: true, agent: true}, agentAlone, hasAgent, ""},
		{with(func(f *facts) { f.agent, f.cached = true, true }), agentWithStep, hasAgent, ""},
		{with(func(f *facts) { f.agent, f.unsharedFile, f.earlierStarts = true, true, 1 }), agentAlone, hasAgent, ""},
		{facts{sharing: true}, direct, oneNode, ""},
		{with(func(f *facts) { f.sharedCache, f.earlierStarts = true, 1 }), direct, sharedByCache, ""},
		{with(func(f *facts) { f.earlierStarts = 4 }), direct, outOfStep, "; run the commands in one container"},
		{with(func(f *facts) { f.stepWaited, f.earlierStarts = true, 1 }), direct, outOfStep, "node n1 reads app by itself"},
		{with(func(f *facts) { f.cached, f.imageWaited = true, true }), directServing, cachedWhole, ""},
		{with(func(f *facts) { f.imageWaited = true }), directServing, nobodyCame, "; unless it was late, allow TCP ports 20000-31999"},
		{with(func(f *facts) { f.stepWaited, f.sharedCache = true, true }), withTasks, startedTogether, ""},
		{with(func(f *facts) { f.unsharedFile, f.earlierStarts = true, 3 }), withTasks, startedTogether, ""},
	} {
		way, why := choose(c.facts)
		if way != c.route || why != c.reason {
			t.Errorf("%+v: route %d because %s, want %d because %s", c.facts, way, why, c.route, c.reason)
		}
		var seen bytes.Buffer
		s := &start{Opener: newOpener(t), name: "app", reason: why, launch: launch.Launch{Job: "7", Nodes: []string{"n1", "n2"}}}
		s.Notify = PrintTo(&seen)
		for _, s.launch.Self = range s.launch.Nodes {
			cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
			must(t, err)
			s.options.Store = cache
			s.tell(s.fallback(nil))
			cache.Close()
		}
		if got := seen.String(); !strings.Contains(got, c.says) || strings.Count(got, "\n") != min(len(c.says), 1) {
			t.Errorf("%s: the job prints %q, want %q", why, got, c.says)
		}
	}
}

// onNewNode starts the registry's image with an empty cache and the same home directory. It returns whether layers were downloaded
// before the start, and what the user sees.
func (r tagRegistry) onNewNode(p Opener) (pulled bool, seen string) {
	r.t.Helper()
	p.Config.Store.Dir = r.t.TempDir() + "/store"
	return r.start(p)
}

func (r tagRegistry) start(p Opener) (pulled bool, seen string) {
	r.t.Helper()
	var notices bytes.Buffer
	p.Notify = PrintTo(&notices)
	img, err := p.Open(r.t.Context(), new(launch.Launch), r.proxy.Addr+"/app", image.Options{})
	must(r.t, err)
	defer img.Close()
	return img.Pulled(), notices.String()
}

func TestNextNodeDownloadsNoManifest(t *testing.T) {
	p, r := newOpener(t), newTagRegistry(t)
	for version := 1; version <= 2; version++ {
		r.push(fmt.Sprint(version))
		r.onNewNode(p)
		r.onNewNode(p)
		if n := r.proxy.Count(registry.Match{Kind: registry.Manifest, Method: http.MethodGet}); n != version {
			t.Errorf("%d downloads of %d versions", n, version)
		}
	}
}

func TestArrayDownloadsOneManifest(t *testing.T) {
	p, r := newOpener(t), newTagRegistry(t)
	t.Setenv("SLURM_ARRAY_JOB_ID", "7")
	r.push("content")
	var tasks sync.WaitGroup
	for range 4 {
		repo, err := p.Repository(r.proxy.Addr + "/app")
		must(t, err)
		tasks.Go(func() {
			if _, err := p.PreferCached(repo).Resolve(t.Context(), ""); err != nil {
				t.Error(err)
			}
		})
	}
	tasks.Wait()
	if n := r.proxy.Count(registry.Match{Kind: registry.Manifest, Method: http.MethodGet}); n != 1 {
		t.Errorf("%d downloads", n)
	}
}

func TestIndexSurvivesABusyRegistry(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a slow registry")
	}
	r, data := newTagRegistry(t), make([]byte, 12<<20)
	rand.Read(data)
	r.push(string(data))
	author := newOpener(t)
	index, err := r.open(author).MakeIndex(t.Context(), image.IndexOptions{})
	must(t, err)
	repo, err := author.Repository(r.proxy.Addr + "/app")
	must(t, err)
	must(t, index.Push(t.Context(), repo))

	user := newOpener(t)
	r.proxy.Inject(registry.Match{}, 0, registry.Delay(700*time.Millisecond))
	if pulled, seen := r.onNewNode(user); pulled || seen != "" {
		t.Errorf("slow answers: pulled %v, said %q", pulled, seen)
	}
	r.proxy.Clear()
	isLookup := func(q *registry.Record) bool {
		return strings.Contains(q.Path, "/referrers/") || strings.Contains(q.Path, "/sha256-")
	}
	r.proxy.Inject(registry.Match{Where: isLookup}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
	if pulled, seen := r.onNewNode(user); pulled || seen != "" {
		t.Errorf("the user's next node: pulled %v, said %q", pulled, seen)
	}
	if pulled, seen := r.onNewNode(newOpener(t)); !pulled || !strings.Contains(seen, "waited for 13 MB; keep indexes") {
		t.Errorf("another user: pulled %v, said %q", pulled, seen)
	}
}

type refusingAgent struct {
	control.Agent
	requests chan control.StageRequest
}

func (a refusingAgent) Lease(_ context.Context, _ control.Caller, q control.StageRequest, _ func(control.LeaseEvent) error) error {
	a.requests <- q
	return os.ErrDeadlineExceeded
}

func TestFailedAgentIsMentionedIfItCostsADownload(t *testing.T) {
	p, r, agent := newOpener(t), newTagRegistry(t), refusingAgent{requests: make(chan control.StageRequest, 2)}
	r.push("content")
	t.Chdir(t.TempDir()) // The path of a socket must be short.
	p.Config.Agent.Socket = "agent.sock"
	listener, err := control.Listen(p.Config.Agent.Socket)
	must(t, err)
	server := control.New(agent, func(error) int { return 1 })
	go server.Serve(listener)
	defer server.Stop()
	for _, cached := range []bool{false, true} {
		_, seen := r.start(p)
		if q := <-agent.requests; (q.OwnCopy != "") != cached || strings.Contains(seen, "muster doctor") == cached {
			t.Errorf("cached: %v; the agent was told %v, and the user %q", cached, q.OwnCopy, seen)
		}
	}
}

func TestStoppedAgentIsNamed(t *testing.T) {
	p, r := newOpener(t), newTagRegistry(t)
	r.push("content")
	img, err := p.Open(t.Context(), new(launch.Launch), r.proxy.Addr+"/app", image.Options{})
	must(t, err)
	defer img.Close()
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	for keys, isStopped := range map[string]bool{t.TempDir(): true, t.TempDir() + "/none": false} {
		s := &start{Opener: p, name: "app", reason: nobodyCame, launch: launch.Launch{Job: "7", Nodes: []string{"n1", "n2"}, Self: "n1"}}
		s.Config.Cluster.Keys, s.Pulls, s.options.Store = keys, true, cache
		for _, sentence := range []string{s.fallback(nil), s.repeatedPull(img.Image)} {
			if strings.Contains(sentence, "is not running") != isStopped {
				t.Errorf("stopped: %v; the job prints %q", isStopped, sentence)
			}
		}
	}
}

func TestStoppedAgentIsNamedToASingleNodeJob(t *testing.T) {
	for job, isTold := range map[string]bool{"slurm-7": true, "": false} {
		s := &start{Opener: newOpener(t), name: "app", reason: oneNode}
		s.launch.Job, s.Config.Cluster.Keys = job, t.TempDir()
		if got := s.fallback(nil); strings.Contains(got, "is not running") != isTold {
			t.Errorf("job %q prints %q", job, got)
		}
	}
}

func TestWaitForAgentsWithoutARouteIsTold(t *testing.T) {
	s := &start{Opener: newOpener(t), name: "app", reason: startedTogether, agentErr: origin.ErrUnreachable, agentWait: 47 * time.Second}
	s.launch.Nodes, s.Wanted, s.ExitCode = []string{"n1", "n2"}, "sha256:1", func(error) int { return 5 }
	for _, isOutage := range []bool{false, true} {
		if got := s.fallback(&image.Image{Offline: isOutage}); strings.Contains(got, "47 s for agents") == isOutage {
			t.Errorf("outage: %v; the job prints %q", isOutage, got)
		}
	}
}

// The tasks of a node compete twice, in the cache and in the home directory, and the two need not have the same winner.
func TestFallbackIsToldIfALaterTaskOvertakesTheFirst(t *testing.T) {
	var seen bytes.Buffer
	s := &start{Opener: newOpener(t), name: "app", launch: launch.Launch{Job: "7"}}
	s.Notify = PrintTo(&seen)
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	s.options.Store = cache
	firstTask := newMarker(cache, "start", 0, fmt.Sprintln("fallback", "7", "", subjectOf(s.ref)))
	firstTask.set(true)
	s.tell("app was slow")
	firstTask.set(false) // so that the next call is that task's
	s.tell("app was slow")
	if got := seen.String(); got != "muster: app was slow\n" {
		t.Errorf("the job prints %q", got)
	}
}

func TestRequeuedJobIsToldAgain(t *testing.T) {
	var seen bytes.Buffer
	s := &start{Opener: newOpener(t), name: "app", launch: launch.Launch{Job: "7"}}
	s.Notify = PrintTo(&seen)
	cache, err := store.Open(t.TempDir(), store.Options{AllowNetwork: true})
	must(t, err)
	defer cache.Close()
	s.options.Store = cache
	for _, restarts := range []string{"", "", "1", "1"} {
		t.Setenv("SLURM_RESTART_COUNT", restarts)
		s.tell("app was slow")
	}
	if got := seen.String(); strings.Count(got, "\n") != 2 {
		t.Errorf("two runs print %q", got)
	}
}
