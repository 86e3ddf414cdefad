package origin

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
	"github.com/muster-hpc/muster/agent/origin/internal/registriesconf"
	"github.com/muster-hpc/muster/ztoc"
)

// An upstream is all the endpoints of one registry: its mirrors in configuration order, then the registry itself.
type upstream struct {
	registry   string
	endpoints  []*endpoint
	lastSource *lru.Cache[ztoc.Digest, *endpoint] // by blob
	// closed, if set, fails every request: the user may not read a hosts.toml. Opening the repository succeeds, because an agent
	// that can read the file may supply the whole image.
	closed error
}

// cacheEntries bounds each cache of this package, since users choose the keys.
const cacheEntries = 4096

func newCache[K comparable, V any]() *lru.Cache[K, V] {
	c, err := lru.New[K, V](cacheEntries)
	if err != nil {
		panic(err) // constant size
	}
	return c
}

// warn logs a broken source of settings or credentials, once per client.
func (c *Client) warn(message string, cause error) {
	if cause == nil {
		return
	}
	if seen, _ := c.warned.ContainsOrAdd(cause.Error(), true); !seen {
		slog.Warn(message, "cause", clean(cause.Error()))
	}
}

const containersDir = "/etc/containers"

// systemCertsDirs have the certificates of podman and docker, in a directory for each registry.
var systemCertsDirs = []string{containersDir + "/certs.d", "/etc/docker/certs.d"}

func loadRegistriesConf() (registriesconf.Config, error) {
	files, err := registriesconf.Files(containersDir)
	if err != nil {
		return registriesconf.Config{}, err
	}
	return registriesconf.Load(files)
}

// routeOf applies registries.conf to ref. With an error, the route leads to the registry alone.
func routeOf(ref Reference) (registriesconf.Route, error) {
	conf, err := loadRegistriesConf()
	if err != nil {
		err = &Error{Image: ref.String(), Message: clean(err.Error()), Next: "correct registries.conf, which may block or redirect registries", Err: ErrUsage, Cause: err}
	}
	return conf.Route(nameOf(ref)), err
}

func nameOf(ref Reference) registriesconf.Name {
	return registriesconf.Name{Host: ref.Registry, Repository: ref.Repository, Tag: ref.Tag, Digest: string(ref.Digest)}
}

// upstream finds or builds the endpoints for ref. Changed settings apply to the next repository that is opened.
func (c *Client) upstream(ref Reference) (*upstream, error) {
	route, err := routeOf(ref)
	if err != nil {
		return nil, err
	}
	if route.Blocked {
		return nil, &Error{Image: ref.String(), Message: "blocked by " + route.File, Next: "use a registry that the site allows", Err: ErrUnauthorized}
	}
	hosts, err := c.hostsFor(ref, route)
	if err != nil && !errors.Is(err, fs.ErrPermission) {
		return nil, err
	}
	key, withheld := fmt.Sprint(ref.Registry, err), ""
	for i, h := range hosts {
		h = c.permitted(h)
		withheld = cmp.Or(h.withheld, withheld)
		h.withheld = withheld // the last endpoint's refusal is the one that the user sees
		hosts[i] = h
		key += fmt.Sprintf(" %v %s", h, h.tlsStamp())
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	u, ok := c.upstreams.Get(key)
	if !ok {
		u = &upstream{registry: ref.Registry, lastSource: newCache[ztoc.Digest, *endpoint](), closed: err}
		for _, h := range hosts {
			u.endpoints = append(u.endpoints, c.endpoint(h))
		}
		c.upstreams.Add(key, u)
	}
	return u, nil
}

// hostsFor merges both kinds of settings: the mirrors of hosts.toml, those of registries.conf, then the registry. With an error,
// the result has the defaults in place of the files that cannot be read.
func (c *Client) hostsFor(ref Reference, route registriesconf.Route) ([]hostConfig, error) {
	f, err := c.hostsFile(ref.Registry)
	hosts, server := f.hosts, f.server
	for _, m := range route.Mirrors {
		h, mirrorErr := c.sourceHost(ref, m)
		h.mirror, err = true, cmp.Or(err, mirrorErr)
		hosts = append(hosts, h)
	}
	hosts = slices.DeleteFunc(hosts, func(h hostConfig) bool { return slices.Contains(c.o.Except, h.base.Host) })
	if route.Primary.Insecure {
		server.skipVerify, server.eitherScheme = true, true
	}
	if p := route.Primary; p.Host != ref.Registry || p.Repository != ref.Repository || p.Tag != ref.Tag {
		server = f.server
		server.pull, server.resolve = false, false // relocation does not apply to pushes
		primary, primaryErr := c.sourceHost(ref, p)
		return append(hosts, primary, server), cmp.Or(err, primaryErr)
	}
	if slices.ContainsFunc(hosts, func(h hostConfig) bool { return h.base == server.base && h.pull && h.resolve && h.push }) {
		return hosts, err
	}
	return append(hosts, server), err
}

// sourceHost is the configuration of a location in registries.conf.
func (c *Client) sourceHost(ref Reference, s registriesconf.Source) (hostConfig, error) {
	f, err := c.hostsFile(s.Host)
	h := f.server
	h.named, h.push, h.indirect = true, false, s.Host != ref.Registry
	if s.Insecure {
		h.skipVerify, h.eitherScheme = true, true
	}
	if s.Repository != ref.Repository {
		h.repository = s.Repository
	}
	if s.Tag != ref.Tag {
		h.tag = s.Tag
	}
	return h, err
}

// hostsFile reads a registry's hosts.toml and certificate directories, and fills in the defaults.
func (c *Client) hostsFile(registry string) (hostsFile, error) {
	f, _, err := c.certs.lookup(registry)
	api := registry
	if api == dockerHub {
		api = dockerHubAPI
	}
	complete := func(h *hostConfig) {
		h.named = true
		h.eitherScheme = h.base.Scheme == "http" && h.base.Port() != "80" && (h.skipVerify || h.hasCertificates())
		if h.base.Host != api && h.base.Host != registry {
			h.ns, h.indirect = registry, true
		}
	}
	if s := &f.server; s.base.Host != "" {
		complete(s)
	} else {
		for _, dir := range append([]string{conffile.Home(".config/containers/certs.d")}, systemCertsDirs...) {
			if dir != "" && !s.hasCertificates() {
				other, _ := dockerCerts(filepath.Join(dir, registry)) // optional, and often closed to users
				s.ca, s.clients = other.server.ca, other.server.clients
			}
		}
		s.base = url.URL{Scheme: "https", Host: api, Path: "/v2"}
		s.pull, s.resolve, s.push = true, true, true
		if c.plain(registry) && (len(f.hosts) > 0 || !s.hasCertificates()) {
			s.base.Scheme = "http"
			s.eitherScheme = s.base.Port() == "" && !loopback(registry) // it may listen only on port 443
		}
	}
	for i := range f.hosts {
		complete(&f.hosts[i])
		f.hosts[i].mirror = f.hosts[i].base.Host != f.server.base.Host // otherwise it holds the registry's own settings
	}
	return f, err
}

// repository is the name of ref's repository at e.
func (e *endpoint) repository(ref Reference) string { return cmp.Or(e.cfg.repository, ref.Repository) }

// HasOwnMirror reports whether a registries.conf that only the calling user reads has another source for an image.
func HasOwnMirror(ref Reference) bool {
	route, err := routeOf(ref)
	if err != nil {
		return true // opening the repository reports the error
	}
	isRedirected := len(route.Mirrors) > 0 || route.Primary.Name != nameOf(ref)
	return isRedirected && !strings.HasPrefix(route.File, containersDir+"/")
}
