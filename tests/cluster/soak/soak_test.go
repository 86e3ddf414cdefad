// Package soak runs jobs on real agents while seeded faults hit agents, mounts, caches and the registry.
//
//  1. Two users keep long and short jobs running on three nodes. The caches cannot hold all images, among which are
//     rebuilt ones and directories. A quarter of the jobs use no agent (agentless_test.go).
//  2. A job stages its image and then reads it as its user, comparing every byte (reader_test.go). Staging may fail
//     with a temporary error. Once it has succeeded, no read may fail.
//  3. Meanwhile one goroutine injects the faults (faults_test.go). The seed fixes their sequence, not their timing.
//  4. Afterwards every image must work on every node, and nothing may be left behind.
//
// The only jobs that may be harmed are those whose mount had a cache file mapped or bind-mounted when it was overwritten.
//
// MUSTER_SOAK_FAULTS and MUSTER_SOAK_SEED set the length and the seed.
package soak

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/program"
)

const (
	nodes = 3
	quota = "48MiB"
	// hang is the time after which an operation counts as hung. No fault lasts more than a few seconds.
	hang = 3 * time.Minute
)

func TestMain(m *testing.M) {
	if request := os.Getenv(readerVariable); request != "" {
		runReader(request)
		return
	}
	flag.Parse()
	if testing.Short() {
		fmt.Println("skipped: needs root and FUSE")
		return
	}
	os.Exit(m.Run())
}

func setting(t *testing.T, name string, byDefault int) int {
	text := os.Getenv(name)
	if text == "" {
		return byDefault
	}
	n, err := strconv.Atoi(text)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return n
}

// A site is the cluster under test.
type site struct {
	*lab.Lab
	t          *testing.T
	began      time.Time
	binaries   [2]string // the same program twice, so that an upgrade replaces the file that processes run
	registry   *registryAuth
	exposed    exposures
	userMounts sync.Map // the mount points that tasks without agents are reading

	mu       sync.Mutex
	counts   map[string]int
	timeline []string
}

func (s *site) count(what string, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counts[what] += n
}

// logf adds a line to the timeline, which a failed test prints after its errors.
func (s *site) logf(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timeline = append(s.timeline, time.Now().UTC().Format("15:04:05.000 ")+fmt.Sprintf(format, args...))
}

// explainFailure prints each node's last read error, and the timeline. So does a run that keeps its logs.
func (s *site) explainFailure() {
	if !s.t.Failed() && os.Getenv("MUSTER_SOAK_KEEP") == "" {
		return
	}
	for _, h := range s.Hosts {
		log, _ := os.ReadFile(filepath.Join(h.Store(), "mount.log"))
		if failed := readError.FindAll(log, -1); len(failed) > 0 {
			s.t.Logf("%s: %s", h.Name, failed[len(failed)-1])
		}
	}
	s.t.Logf("timeline:\n%s", strings.Join(s.timeline, "\n"))
}

var readError = regexp.MustCompile(`.*read failed.*`)

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func newSite(t *testing.T) *site {
	s := &site{t: t, began: time.Now(), registry: new(registryAuth), counts: map[string]int{}}
	dir, err := os.MkdirTemp("", "soak")
	s.must(err)
	for at := dir; at == dir || at == os.TempDir() && at != "/tmp"; at = filepath.Dir(at) {
		s.must(os.Chmod(at, 0o755)) // for the users
	}
	s.binaries = [2]string{dir + "/muster-a", dir + "/muster-b"}
	s.must(program.Install(s.binaries[0]))
	s.must(exec.Command("cp", s.binaries[0], s.binaries[1]).Run())
	keep := os.Getenv("MUSTER_SOAK_KEEP") != ""
	s.Lab, err = lab.New(t.Context(), lab.Options{Hosts: nodes, OriginRate: 60, Binary: s.binaries[0], Dir: dir, Upstream: s.registry, Keep: keep})
	s.must(err)
	t.Cleanup(s.Close)
	t.Cleanup(s.explainFailure)
	if keep {
		t.Log("the logs stay in", dir)
	}
	s.registry.forwardTo(s.Direct())
	s.publishImages()
	s.addUsers()
	s.allowUserMounts()
	for _, h := range s.Hosts {
		s.must(h.Start(t.Context(), s.agentOptions(0)))
	}
	return s
}

func (s *site) agentOptions(binary int) lab.StartOptions {
	return lab.StartOptions{Binary: s.binaries[binary], Set: map[string]string{
		"store.quota": quota, "agent.spare": "20s", "agent.drain": "1s",
		"policy.job-nodes-only": "false", // its users stage images without a scheduler
	}}
}

func TestSoak(t *testing.T) {
	t.Parallel()
	faults, seed := setting(t, "MUSTER_SOAK_FAULTS", 100), uint64(setting(t, "MUSTER_SOAK_SEED", 1))
	s := newSite(t)

	ctx, stopJobs := context.WithCancel(t.Context())
	var jobs sync.WaitGroup
	defer jobs.Wait()
	defer stopJobs()
	for i, length := range []time.Duration{15 * time.Second, 15 * time.Second, 0, 0} {
		r := rand.New(rand.NewPCG(seed, uint64(i+1)))
		jobs.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				s.runAfterEarlierBuild(s.randomJob(r, fmt.Sprintf("job%d-%d", i, n), length))
			}
		})
	}
	in := newInjector(s, rand.New(rand.NewPCG(seed, 0)))
	for in.injected < faults {
		in.step()
	}
	in.recoverAll()
	stopJobs()
	jobs.Wait()

	t.Logf("seed %d, %d faults in %v: %v", seed, in.injected, time.Since(s.began).Round(time.Second), s.counts)
	if s.counts["jobs started"] < in.injected/20 {
		t.Errorf("only %d jobs started", s.counts["jobs started"])
	}
	if !t.Failed() {
		s.checkHealed()
		s.checkNothingLeft()
	}
}

// checkHealed runs every image on all nodes, without faults, and one on each user's own caches.
func (s *site) checkHealed() {
	for _, im := range catalog {
		j := job{name: "final-" + im.name, user: users[0], image: im, hosts: s.Hosts, ready: "complete", mustStart: true}
		if im.owner != nil {
			j.user = im.owner
		}
		s.run(j)
	}
	for i, name := range []string{"rebuilt", "bob-data"} {
		s.run(job{name: "final-agentless", user: users[i], image: imageNamed(name), hosts: s.Hosts, agentless: true, mustStart: true})
	}
}

func (s *site) checkNothingLeft() {
	for _, h := range s.Hosts {
		s.must(h.Stop())
		var left []string
		for end := time.Now().Add(30 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
			left = s.leftovers(h)
			if len(left) == 0 {
				break
			}
		}
		if len(left) > 0 {
			s.t.Errorf("left on %s:\n%s", h.Name, strings.Join(left, "\n"))
		}
		log, err := os.ReadFile(h.Log())
		s.must(err)
		if _, trace, crashed := strings.Cut(string(log), "\npanic: "); crashed {
			s.t.Errorf("panic on %s: %.3000s", h.Name, trace)
		}
	}
}

func (s *site) leftovers(h *lab.Host) (left []string) {
	mounts, err := os.ReadFile(fmt.Sprintf("/proc/%d/mountinfo", h.PID()))
	s.must(err)
	for line := range strings.Lines(string(mounts)) {
		if strings.Contains(line, h.Dir) {
			left = append(left, "mount "+line)
		}
	}
	for _, p := range mountProcesses(h) {
		left = append(left, fmt.Sprint("process ", p))
	}
	for _, pattern := range []string{
		"mounts/*", "store/state/jobs/*.json", "store/state/*/*.new", "agent.sock", "agent.sock.jobs", "agent.sock.jobs/*",
	} {
		files, _ := filepath.Glob(filepath.Join(h.Dir, pattern))
		left = append(left, files...)
	}
	credentials, _ := filepath.Glob(fmt.Sprintf("/proc/%d/root/dev/shm/*", h.PID()))
	return append(left, credentials...)
}
