package routes

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// A promise is a guarantee that muster gives for every way of running an image.
type promise struct {
	name  string
	check func(*cell)
	// whyNot returns the reason to skip the check in the given test configuration, or "" if the check should run.
	whyNot        func(column) string
	needsLocation bool // the check needs a cluster on which index.location and policy.command are set
}

var promises = []promise{
	{name: "rest arrives", check: restArrives, whyNot: unlessImage("a shared directory has no registry")},
	{name: "cache is used", check: cacheIsUsed},
	{name: "one copy", check: oneCopy},
	{name: "one manifest", check: oneManifest, whyNot: func(c column) string {
		return cmp.Or(unlessImage("a shared directory has no registry")(c), exceptContainerd("manifests are shared by the mirror, which this site lacks")(c))
	}},
	{name: "one read of a file", check: oneReadOfAFile, whyNot: func(c column) string {
		if c.nodes == 1 || !c.route.opens(imageFile) {
			return "it takes an image file and several nodes"
		}
		return ""
	}},
	{name: "busy registry", check: busyRegistry, whyNot: unlessImage("a shared directory has no registry")},
	{name: "current tag", check: tagIsCurrent, whyNot: func(c column) string {
		return cmp.Or(unlessImage("a shared directory has no registry")(c), exceptContainerd("containerd resolves the tag by itself")(c))
	}},
	{name: "digest names files", check: digestNamesFiles, whyNot: unlessImage("a shared directory has no index")},
	{name: "fallback is told", check: fallbackIsTold, whyNot: func(c column) string {
		return cmp.Or(unlessImage("a shared directory has no index")(c), exceptContainerd("muster cannot write to a container's output")(c))
	}},
	{name: "one version", check: oneVersion, whyNot: func(c column) string {
		if c.nodes == 1 {
			return "one node has no other to differ from"
		}
		return exceptContainerd("containerd has no steps: each node resolves the tag by itself")(c)
	}},
	{name: "index stays", check: indexStays, needsLocation: true, whyNot: unlessImage("a shared directory has no layers to index")},
	{name: "policy", check: policyDecides, needsLocation: true, whyNot: func(c column) string {
		if c.nodes == 1 {
			return "its jobs also run on a single node"
		}
		return unlessImage("a shared directory has no signature")(c)
	}},
	{name: "clean end", check: cleanEnd},
	{name: "limits", check: followsLimits, whyNot: func(c column) string {
		if c.route.isCommand() {
			return ""
		}
		return "the agent serves the image, and no process of muster runs under the job's limits"
	}},
	{name: "files and output", check: filesAndOutput, whyNot: exceptContainerd("containerd alone handles a container's files and output")},
	{name: "report", check: reportHasJob, whyNot: exceptContainerd("only Kubernetes gives containers a job's name, so tests/kubernetes checks the report")},
}

func unlessImage(reason string) func(column) string {
	return func(c column) string {
		if c.route.opens(registryImage) {
			return ""
		}
		return reason
	}
}

func exceptContainerd(reason string) func(column) string {
	return func(c column) string {
		if c.route.scheduler == containerdName {
			return reason
		}
		return ""
	}
}

// slack is the tolerance for duplicate downloads, as a fraction of the data size. Duplicates occur when an on-demand read and the
// background download request the same range.
const slack = 0.15

// restArrives checks that the rest of the image is downloaded after a lazy start, so that a long job survives a registry outage.
func restArrives(c *cell) {
	j, s, withheld := startLazily(c)
	src := j.source
	withheld.resume()
	s.await("the download of the rest", func() bool { return src.copies() >= 0.99 })
	time.Sleep(time.Second) // the registry may still be sending the last 1% of the data
	c.site.Origin.Inject(src.allRequests(), 0, registry.Answer(http.StatusServiceUnavailable, ""))
	s.read(src.early, src.late).end()
	j.end()
}

// startLazily pauses the download of file contents, submits a job, and waits for the tasks to start. Only a lazy start can succeed during
// the pause. startLazily retries, because on a busy machine muster's index lookup can time out, which prevents a lazy start.
func startLazily(c *cell) (*job, *step, pause) {
	for limit := bound / 8; limit <= bound; limit *= 2 {
		src := c.newSource(large).withIndex()
		withheld := src.pauseData()
		j := c.submit(src)
		s := j.start(stepOptions{})
		if within(limit, func() bool { return s.started() == len(s.tasks) || s.status() != "" }) {
			s.awaitTasks(len(s.tasks))
			return j, s, withheld
		}
		c.t.Logf("the tasks have not started within %v", limit)
		withheld.resume()
		j.abort()
	}
	c.fatalf("the tasks do not start before the download")
	return nil, nil, pause{}
}

// cacheIsUsed checks that a job downloads no data that is already cached on the node or by Apptainer.
func cacheIsUsed(c *cell) {
	expectNoDownload := func(src *source) {
		before := src.copies()
		c.runJob(src, stepOptions{}, src.early, src.late)
		if more := src.copies() - before; more > 0.01 {
			c.errorf("the job downloaded %.2f copies", more)
		}
	}
	c.part("after a job on the same route", func() {
		src := c.newSource(small)
		c.runJob(src, stepOptions{}, src.early, src.late)
		expectNoDownload(src)
		if c.route.opens(registryImage) {
			before := src.copies()
			c.mustRun(c.hosts[0], "muster pull "+src.image+" "+c.newDir("pulled")+"/image.sif")
			if more := src.copies() - before; more > 0.01 {
				c.errorf("muster pull downloaded %.2f copies", more)
			}
		}
	})
	if !c.route.opens(registryImage) {
		return
	}
	if !c.route.isCommand() {
		c.omit("only the agent can serve this route, and it must not read a user's cache")
		return
	}
	if c.route != runRoute {
		c.part("after muster run", func() {
			src := c.newSource(small)
			c.runJob(src, stepOptions{route: runRoute}, src.early, src.late)
			expectNoDownload(src)
		})
	}
	c.part("after muster pull", func() {
		src := c.newSource(small)
		for _, h := range c.hosts {
			c.mustRun(h, "muster pull "+src.image+" "+c.newDir("pulled")+"/image.sif")
		}
		if copies := src.copies(); c.agents && copies > 1.1 {
			c.errorf("the pulls took %.2f copies", copies)
		}
		expectNoDownload(src)
	})
	if c.agents {
		c.omit("agents must not read a user's cache, so they download once what only that has")
		return
	}
	c.part("with the layers in Apptainer's cache", func() {
		src := c.newSource(small)
		// Apptainer keeps the blobs that it has pulled in an OCI layout.
		cache := c.user.home + "/.apptainer/cache/blob"
		c.must(images.WriteImage(cache, src.content()))
		_, err := c.site.run(root, c.site.login, fmt.Sprintf("chown -R %d:%[1]d %s/.apptainer", c.user.id, c.user.home))
		c.must(err)
		expectNoDownload(src)
	})
}

// oneCopy checks that a job downloads its image or directory only once, however many steps and containers it runs, and in any order.
func oneCopy(c *cell) {
	// Give the files src.early and src.late the same size, so that reading only src.early reads half of the data.
	equalHalves := func(size int) *source { return c.newSourceWith(c.route.kinds[0], size, size) }
	check := func(src *source, first, second stepOptions) {
		j := c.submit(src)
		j.start(first).read(src.early).end()
		afterFirst := src.copies()
		j.start(second).read(src.early, src.late).end()
		j.end()
		// A large image starts lazily, so a command such as 'muster run' can exit during the background download. The data in transit is
		// then lost, and the second step downloads it again. Only the half that the first step read is certain to be cached.
		var inTransit float64
		if c.route.isCommand() && len(src.late.content) == large {
			inTransit = min(afterFirst, 1) - 0.5
		}
		if copies := src.copies(); copies < 0.99 || copies > 1+inTransit+slack || afterFirst > 1+slack {
			c.errorf("the job took %.2f copies, %.2f of them in its first step%s", copies, afterFirst, src.requests())
		}
	}
	c.part("all nodes first", func() { check(equalHalves(large).withIndex(), stepOptions{}, stepOptions{perNode: 2}) })
	if c.nodes > 1 {
		c.part("one node first", func() { check(equalHalves(small), stepOptions{on: c.hosts[1:]}, stepOptions{}) })
		c.part("one node first, lazily", func() { check(equalHalves(large).withIndex(), stepOptions{on: c.hosts[1:]}, stepOptions{}) })
	}
	if c.nodes > 1 && c.route.isCommand() && c.route.opens(registryImage) {
		c.part("a task's second container", func() {
			src := equalHalves(large).withIndex()
			j := c.submit(src)
			s := j.start(stepOptions{warmUp: true, late: c.hosts})
			s.await("the end of the first containers", func() bool { return len(readFile(s.dir+"/warm")) == c.nodes })
			// Count only the downloads from here on. The warm-up containers may have exited before caching the data that they requested.
			before := src.copies()
			s.release()
			s.read(src.early, src.late).end()
			j.end()
			if more := src.copies() - before; more > 1+2*slack {
				c.errorf("the second containers took %.2f copies%s", more, src.requests())
			}
		})
	}
	switch {
	case c.nodes == 1:
	case c.agents || c.route.name == "wrapper": // With the Apptainer wrapper, nodes share a cache even without agents.
		c.part("on different nodes", func() { check(equalHalves(small), stepOptions{on: c.hosts[1:]}, stepOptions{on: c.hosts[:1]}) })
	default:
		c.omit("steps on different nodes cannot share a copy, because no process serves a node's cache once its task has ended")
	}
}

// oneVersion checks that all nodes of a step run the same version of a tag, a file or a directory.
func oneVersion(c *cell) {
	for _, kind := range c.route.kinds {
		c.part("a "+string(kind), func() {
			src := c.newSourceOf(kind, small)
			j := c.submit(src)
			c.part("one node has run an earlier version", func() {
				j.start(stepOptions{on: c.hosts[:1]}).read(src.version).end()
				src.writeNewVersion()
				s := j.start(stepOptions{})
				s.awaitTasks(len(s.tasks))
				expectOneVersion(c, s.send(printVersion, s.tasks...)())
				s.end()
			})
			if c.route.isCommand() && kind != registryImage {
				c.omit("a command that starts after a file or a directory has changed has no earlier version that it could run")
				j.end()
				return
			}
			c.part("it changes before a late node starts", func() {
				s := j.start(stepOptions{late: c.hosts[1:]})
				s.awaitTasks(1)
				first := s.send(printVersion, s.tasks[0])()
				src.writeNewVersion()
				s.release()
				s.awaitTasks(len(s.tasks))
				// A node may refuse to read a file that has changed, but it must not show the new content.
				isRefusal := func(output string) bool { return strings.Contains(output, "Input/output error") }
				expectOneVersion(c, append(first, slices.DeleteFunc(s.send(printVersion, s.tasks[1:]...)(), isRefusal)...))
				s.end()
			})
			j.end()
		})
	}
}

const printVersion = "md5sum <$ROOT/version"

func expectOneVersion(c *cell, digests []string) {
	if !regexp.MustCompile(`^[0-9a-f]{32} `).MatchString(digests[0]) {
		c.errorf("a task could not read the version: %q", digests)
	} else if len(slices.Compact(slices.Clone(digests))) > 1 {
		c.errorf("the nodes have different versions: %q", digests)
	}
}

// indexStays checks that a run caches the image's index and startup profile on the node, and publishes both to index.location.
func indexStays(c *cell) {
	src := c.newSource(large)
	c.runJob(src, stepOptions{}, src.early)

	var missing []string
	within(publishing, func() bool {
		missing = slices.DeleteFunc([]string{"indexes", "profile"}, src.isPublished)
		return len(missing) == 0
	})
	if len(missing) > 0 {
		c.errorf("index.location has no entry for: %s", strings.Join(missing, ", "))
	}

	// Check that the node has cached the index and the profile: 'muster index push' must find both without downloading the image.
	owner := root
	if c.route.isCommand() {
		owner = c.user
	}
	before := src.copies()
	out, err := c.site.run(owner, c.hosts[0], "muster index push --to-location --index-location "+c.newDir("indexes")+" "+src.image)
	c.must(err)
	if more := src.copies() - before; more > 0.01 {
		c.errorf("index push downloaded %.2f copies", more)
	}
	if !strings.Contains(out, "profile") {
		c.errorf("index push found no startup profile: %s", out)
	}
}

// publishing is how long an agent may take to publish the index and the startup profile after a job has ended.
const publishing = 20 * time.Second

// cleanEnd checks that no task starts after its job is cancelled, and that finished or cancelled jobs leave nothing behind. This must hold
// even if a delayed response arrives after the job has ended, and even on nodes that only received requests from peers.
func cleanEnd(c *cell) {
	c.checksLeftovers = true
	var (
		jobs      []*job
		cancelled []*step
		pauses    []pause
	)
	cancelWhileWaiting := func(src *source, p pause, o stepOptions) {
		j := c.submit(src)
		s := j.start(o)
		s.await("the first request for "+src.name, p.isFelt)
		j.abort()
		jobs, cancelled, pauses = append(jobs, j), append(cancelled, s), append(pauses, p)
	}

	src := c.newSource(small)
	jobs = append(jobs, c.runJob(src, stepOptions{}, src.early))

	running := c.submit(src)
	running.start(stepOptions{}).read(src.early)
	running.abort()
	jobs = append(jobs, running)

	if c.route.opens(registryImage) {
		resolving, downloading := c.newSource(small), c.newSource(small)
		cancelWhileWaiting(resolving, resolving.pauseAll(), stepOptions{})
		// If the tasks use a command such as 'muster run', let only c.hosts[0] run the command. This tests cleanup on the other nodes,
		// which learn of the job only through requests from c.hosts[0].
		cancelWhileWaiting(downloading, downloading.pauseData(), stepOptions{late: c.hosts[1:]})
	}
	if c.route.opens(sharedDirectory) {
		listing := c.newSourceOf(sharedDirectory, small)
		cancelWhileWaiting(listing, listing.pauseAll(), stepOptions{})
	}

	// Let the servers answer all pending requests, and give any surviving process time to act on the responses.
	for _, p := range pauses {
		p.resume()
	}
	time.Sleep(3 * time.Second)
	for _, s := range cancelled {
		if s.started() > 0 {
			c.errorf("a task on a %s started after the cancellation", s.source.kind)
		}
	}
	var left []string
	if !within(bound/3, func() bool { left = c.leftovers(jobs); return len(left) == 0 }) {
		c.errorf("the jobs have left: %s", strings.Join(left, "; "))
	}
}

// followsLimits checks that muster's use of threads and cores depends on the allocation and the user's limits, not on the node's size.
func followsLimits(c *cell) {
	// This thread limit is typical for login nodes. Four concurrent starts must fit within the limit.
	const threadLimit, starts = 300, 4
	src := c.newSource(large)
	// GOMAXPROCS makes muster see a node with 128 cores.
	j := c.submit(src, fmt.Sprint("prlimit --pid $$ --nproc=", threadLimit), "export GOMAXPROCS=128")
	s := j.start(stepOptions{late: c.hosts})
	s.confine()
	s.release()
	s.read(src.early, src.late)

	// Sample for long enough to include the background work, which begins a few seconds after the start.
	most, unbound := 0, map[string]string{}
	for range 14 {
		for _, h := range c.hosts {
			threads := 0
			for _, p := range c.processes(h) {
				if p.isMuster {
					threads += p.threads
				}
				if p.isMuster && strings.ContainsAny(p.cpus, ",-") {
					unbound[p.name] = p.cpus
				}
			}
			most = max(most, threads)
		}
		time.Sleep(500 * time.Millisecond)
	}
	s.end()
	j.end()
	c.t.Logf("muster had up to %d threads on a node", most)
	if most == 0 || most > threadLimit/starts {
		c.errorf("muster had %d threads on one node", most)
	}
	if len(unbound) > 0 {
		c.errorf("processes may use other CPUs than their task's: %v", unbound)
	}
}

// filesAndOutput checks that running a container does not change the owner of the user's files. It also checks that muster prints no error
// when it recovers from a failure by a retry or a fallback.
func filesAndOutput(c *cell) {
	c.part("the first download fails", func() {
		src := c.newSource(small)
		c.site.Origin.Inject(src.dataRequests(), 1, registry.Reset())
		j := c.submit(src)
		expectUntouched(c, j.start(stepOptions{}).read(src.early))
		j.end()
	})
	if !c.route.isCommand() || c.nodes > 1 { // the remaining checks test how a command picks a container runtime; one node is enough
		return
	}
	if c.route.opens(imageFile) {
		// Apptainer cannot start a container that bind-mounts Apptainer's installation directory, so 'muster run' needs another runtime.
		c.part("the container binds Apptainer's installation", func() {
			src := c.newSourceOf(imageFile, small)
			j := c.submit(src, "export PATH=$PATH:$APPTAINER_DIR/bin APPTAINER_BIND=$APPTAINER_DIR")
			expectUntouched(c, j.start(stepOptions{}).read(src.early))
			j.end()
		})
	}
	// Test as root too, because only root can change a file's owner, and the image's USER applies only when root starts the container.
	c.part("as root", func() {
		src, admin := c.newSource(small), user{home: c.site.Dir + "/" + c.newName("root")}
		c.must(os.Mkdir(admin.home, 0o755))
		defer c.become(admin)()
		s := c.newStep(src, stepOptions{})
		// Use a user namespace. Otherwise, Apptainer needs all Linux capabilities when run as root, and the test machine may lack some.
		c.mustRun(c.hosts[0], "set +e; export APPTAINER_USERNS=1; "+s.recorded("/bin/sh "+s.dir+"/task"))
		expectUntouched(c, s.read(src.early))
	})
}

var complaint = regexp.MustCompile(`(?im)^.*(fatal|error|fail|warn|retry|reset|\bEOF\b).*$`)

// expectUntouched ends a step. It checks that the user still owns the step's input and output files, and that the output contains no
// error or warning.
func expectUntouched(c *cell, s *step) {
	s.end()
	for _, name := range []string{"input", "output"} {
		var stat syscall.Stat_t
		c.must(syscall.Stat(s.dir+"/"+name, &stat))
		if int(stat.Uid) != c.user.id {
			c.errorf("the %s file now belongs to user %d", name, stat.Uid)
		}
	}
	if line := complaint.FindString(s.output()); line != "" {
		c.errorf("the step succeeded, but printed: %s", line)
	}
}

var readsWaited = regexp.MustCompile(`reads waited .* node-seconds for the `)

// reportHasJob checks that 'muster report' finds a job by the scheduler's job ID, and shows how long the job's reads waited.
func reportHasJob(c *cell) {
	submitted := time.Now()
	j, s, slow := startLazily(c)
	src := j.source
	wait := s.startReading(src.late)
	s.await("the first read", slow.isFelt)
	// Keep the source paused until the report shows that reads have waited. A fixed delay could expire before the tasks begin to read.
	within(bound/3, func() bool {
		text, _ := c.site.run(c.user, c.site.login, "muster report "+j.id())
		return readsWaited.MatchString(text)
	})
	slow.resume()
	wait()
	s.end()
	j.end()

	out, err := c.site.run(c.user, c.site.login, "muster report -q --json "+j.id())
	if err != nil {
		c.fatalf("the report does not know the job: %v", err)
	}
	var stages []report.Report
	c.must(json.Unmarshal([]byte(out), &stages))
	if !slices.ContainsFunc(stages, func(r report.Report) bool { return strings.Contains(r.Image, src.name) && r.Ready == c.nodes }) {
		c.errorf("the report does not have the source on %d nodes: %s", c.nodes, out)
	}
	var waiting float64
	for _, r := range stages {
		waiting += r.Waiting + r.Overlap // other cells' jobs may be waiting on the same nodes, and get their shares
	}
	if paid := time.Since(submitted).Seconds() * float64(c.nodes); waiting < 1 || waiting > paid {
		c.errorf("reads waited for a second, and the job took %.1f node-seconds, but the report has %.1f: %s", paid, waiting, out)
	}
	text := c.mustRun(c.site.login, "muster report "+j.id())
	if !readsWaited.MatchString(text) {
		c.errorf("the report does not say that reads waited: %s", text)
	}
	if c.route.isCommand() && c.route.opens(registryImage) && c.nodes > 1 {
		c.part("sharing is off", func() { reportHasUnsharedStep(c) })
	}
}

func reportHasUnsharedStep(c *cell) {
	const delay = 2500 * time.Millisecond
	src := c.newSource(small)
	c.site.Origin.Inject(src.dataRequests(), 0, registry.Delay(delay))
	j := c.submit(src, "export MUSTER_RUN_SHARE=false")
	j.start(stepOptions{}).read(src.early).end()
	j.end()
	out, err := c.site.run(c.user, c.site.login, "muster report -q --json "+j.id())
	if err != nil {
		c.fatalf("the report does not know the job: %v", err)
	}
	var stages []report.Report
	c.must(json.Unmarshal([]byte(out), &stages))
	var waiting float64
	for _, r := range stages {
		waiting += r.Waiting + r.Overlap
	}
	if waiting < delay.Seconds()*float64(c.nodes) {
		c.errorf("%d nodes waited at least %v, but the report has %.1f node-seconds: %s", c.nodes, delay, waiting, out)
	}
}
