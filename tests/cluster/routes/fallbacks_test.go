package routes

import (
	"net/http"
	"strings"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

// oneManifest checks that a job costs one pull, as registries count them.
func oneManifest(c *cell) {
	src := c.newSource(small)
	c.runJob(src, stepOptions{}, src.early)
	expectOneManifest(c, src)
	if c.nodes > 1 {
		c.part("on the user's next node", func() {
			src := c.newSource(large)
			for range c.eachHost() {
				c.runJob(src, stepOptions{}, src.early, src.late)
			}
			expectOneManifest(c, src)
		})
	}
}

func expectOneManifest(c *cell, src *source) {
	downloads := registry.Match{Repo: src.name, Kind: registry.Manifest, Method: http.MethodGet, Status: http.StatusOK}
	if n := c.site.Origin.Count(downloads); n != 1 {
		c.errorf("the job downloaded %d manifests", n)
	}
}

// oneReadOfAFile checks that the nodes together read a SIF on a shared file system once.
func oneReadOfAFile(c *cell) {
	if c.route.isCommand() {
		c.part("a task's second container", func() {
			src := c.newSourceOf(imageFile, 4*large).onSharedFileSystem()
			j := c.submit(src)
			s := j.start(stepOptions{warmUp: true, late: c.hosts})
			s.await("the end of the first containers", func() bool { return len(readFile(s.dir+"/warm")) == c.nodes })
			before := src.copies()
			s.release()
			s.read(src.early, src.late).end()
			j.end()
			if more := src.copies() - before; more > 1.2 {
				c.errorf("the second containers read %.2f copies", more)
			}
		})
	}
	if !c.agents {
		c.omit("single-node jobs share only through agents")
		return
	}
	c.part("single-node jobs", func() {
		src := c.newSourceOf(imageFile, 4*large).onSharedFileSystem()
		for range c.eachHost() {
			j := c.submit(src, "export MUSTER_RUN_SHARE_FILES=true")
			j.start(stepOptions{}).read(src.early, src.late).end()
			j.end()
		}
		if copies := src.copies(); copies < 0.9 || copies > 1.2 {
			c.errorf("the jobs read %.2f copies", copies)
		}
	})
}

// busyRegistry checks that a registry which takes 0.7 s for each answer does not cost a job its index.
func busyRegistry(c *cell) {
	src := c.newSource(large).withIndex()
	withheld := src.pauseData()
	c.site.Origin.Inject(src.allRequests(), 0, registry.Delay(700*time.Millisecond))
	j := c.submit(src)
	s := j.start(stepOptions{perNode: 2})
	s.awaitTasks(len(s.tasks)) // only a lazy start gets this far
	withheld.resume()
	s.read(src.early).end()
	j.end()
}

// tagIsCurrent checks that a job runs what its tag means now, however slow the registry is. On request, the newest cached version starts
// without the registry.
func tagIsCurrent(c *cell) {
	down := registry.Answer(http.StatusServiceUnavailable, "")
	runCached := func(src *source) {
		c.site.Origin.Inject(src.allRequests(), 0, down)
		src.pull = "missing"
		settings := ""
		if c.route.isCommand() {
			settings = "export MUSTER_PULL=missing"
		}
		j := c.submit(src, settings)
		j.start(stepOptions{}).read(src.version, src.early, src.late).end()
		j.end()
	}
	src := c.newSource(small)
	c.runJob(src, stepOptions{}, src.early, src.late)
	src.writeNewVersion()
	c.site.Origin.Inject(src.allRequests(), 2, down)
	c.site.Origin.Inject(src.allRequests(), 1, registry.Delay(3*time.Second))
	c.runJob(src, stepOptions{}, src.version, src.early, src.late)
	runCached(src)
	if !c.agents || !c.route.isCommand() {
		return
	}
	runWithoutAgents := func(src *source) {
		j := c.submit(src, "export MUSTER_RUN_SHARE=false")
		j.start(stepOptions{}).read(src.early, src.late).end()
		j.end()
	}
	c.part("only the user has the image, and its download stalls", func() {
		src := c.newSource(large)
		runWithoutAgents(src)
		downloads, ended := src.dataRequests(), make(chan struct{})
		defer close(ended)
		downloads.Where = func(r *registry.Record) bool { return r.Range != "bytes=0-0" } // the registry is slow, not down
		c.site.Origin.Inject(downloads, 0, registry.Hold(ended))
		c.runJob(src, stepOptions{}, src.early, src.late)
	})
	c.part("the user has a later version than the agents", func() {
		src := c.newSource(small)
		c.runJob(src, stepOptions{}, src.early, src.late)
		src.writeNewVersion()
		runWithoutAgents(src)
		runCached(src)
	})
}

// fallbackIsTold checks that a job says once why it has started more slowly, and that its report says the same.
func fallbackIsTold(c *cell) {
	expect := func(src *source, o stepOptions, sentence string, settings ...string) {
		j := c.submit(src, settings...)
		s := j.start(o).read(src.early)
		s.end()
		j.end()
		if n := strings.Count(s.output(), sentence); n != 1 {
			c.errorf("the step printed %q %d times: %s", sentence, n, s.output())
		}
		if text := c.mustRun(c.site.login, "muster report "+j.id()); !strings.Contains(strings.Join(strings.Fields(text), " "), sentence) {
			c.errorf("the report lacks %q: %s", sentence, text)
		}
	}
	c.part("the registry does not say whether there is an index", func() {
		src := c.newSource(large)
		c.site.Origin.Inject(registry.Match{Repo: src.name, Path: "/referrers/"}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
		expect(src, stepOptions{perNode: 2}, "the lookup of an index failed because the registry")
	})
	if c.nodes > 1 && !c.agents {
		c.part("the nodes cannot share", func() {
			expect(c.newSource(small), stepOptions{perNode: 2}, "by itself, because", "export MUSTER_NETWORK_DATA=absent0")
		})
	}
}
