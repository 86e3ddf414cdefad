package routes

import (
	"net/http"
	"strings"

	"github.com/muster-hpc/muster/tests/registry"
)

// oneManifest checks that a job costs one pull, as registries count them.
func oneManifest(c *cell) {
	src := c.newSource(small)
	c.runJob(src, stepOptions{}, src.early)
	downloads := registry.Match{Repo: src.name, Kind: registry.Manifest, Method: http.MethodGet, Status: http.StatusOK}
	if n := c.site.Origin.Count(downloads); n != 1 {
		c.errorf("the job downloaded %d manifests", n)
	}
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
		expect(src, stepOptions{perNode: 2}, "the lookup of an index got no answer")
	})
	if c.nodes > 1 && !c.agents {
		c.part("the nodes cannot share", func() {
			expect(c.newSource(small), stepOptions{perNode: 2}, "by itself, because", "export MUSTER_NETWORK_DATA=absent0")
		})
	}
}
