package routes

import (
	"cmp"
	"fmt"
	"net/http"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/registry"
)

func init() {
	promises = append(promises, promise{name: "no more access", check: noMoreAccess, whyNot: func(c column) string {
		return cmp.Or(unlessImage("a shared directory has no registry")(c), exceptContainerd("containerd is root, so tests/containerd checks its login")(c))
	}})
}

// noMoreAccess checks that a login in a node's hosts.toml serves only the users who can read that file, even if the image is cached,
// and that the mount table does not name the image.
func noMoreAccess(c *cell) {
	const login = "Bearer of-the-node"
	src := c.newSource(small)
	c.site.Origin.Inject(registry.Match{Repo: src.name, Where: func(r *registry.Record) bool { return r.Auth != login }}, 0,
		registry.Answer(http.StatusUnauthorized, ""))
	// The image gets a registry name of its own, so that its hosts.toml does not apply to other cells.
	alias := fmt.Sprint("127.0.0.1:", c.user.id%10000+1000)
	src.image = strings.Replace(src.image, lab.OriginAddr, alias, 1)
	file := "/etc/containerd/certs.d/" + alias + "/hosts.toml"
	asRoot := func(hosts []*lab.Host, script string) {
		for _, h := range hosts {
			_, err := c.site.run(root, h, script)
			c.must(err)
		}
	}
	asRoot(c.site.Hosts, fmt.Sprintf(`install -D -m 640 /dev/null %s
		printf 'server = "http://%s"\n[header]\nAuthorization = "%s"\n' >%[1]s`, file, lab.OriginAddr, login))
	if c.agents {
		asRoot(c.hosts, "muster prestage --wait "+src.image)
	}
	c.part("a user who cannot read the file", func() {
		j := c.submit(src)
		s := j.start(stepOptions{})
		isHeld := func() bool {
			return c.route.jobOptions != nil && strings.Contains(c.mustRun(c.site.login, "scontrol show job "+j.id()), "Priority=0 ")
		}
		c.await("the refusal", func() bool { return s.started() > 0 || s.status() != "" || isHeld() })
		if s.started() > 0 || s.status() == "0" {
			c.errorf("%d tasks started, with exit code %q: %s", s.started(), s.status(), s.output())
		}
	})

	if c.agents && c.route.name != "wrapper" { // the wrapper resolves the tag by itself
		c.part("a public image beside a closed file", func() {
			public := c.newSource(small)
			public.image = strings.Replace(public.image, lab.OriginAddr, alias, 1)
			c.runJob(public, stepOptions{}, public.early, public.late)
		})
	}

	asRoot(c.site.Hosts, fmt.Sprint("chown ", c.user.id, " ", file))
	j := c.submit(src)
	s := j.start(stepOptions{}).read(src.early, src.late)
	for _, h := range c.hosts {
		if table := c.mustRun(h, "cat /proc/mounts"); strings.Contains(table, src.name) {
			c.errorf("the mount table of %s names the image:\n%s", h.Name, table)
		}
	}
	s.end()
	j.end()
}
