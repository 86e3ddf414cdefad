package setup

import (
	"cmp"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"unicode"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

const enrootConf = "/etc/enroot/enroot.conf"

// egress adds how this node reaches registries to the settings: through seeds or a proxy.
func (o Options) egress(c *install.Change, settings sections) {
	if len(o.Seeds) > 0 {
		settings["cluster"]["seeds"] = o.Seeds
	}
	hasProxy := o.Config.Origin.Proxy != ""
	if !hasProxy {
		settings["origin"] = cmp.Or(enrootProxy(enrootConf), readProxy("the environment", os.Getenv)).settings(c)
		hasProxy = settings["origin"] != nil
	}
	if !hasProxy && len(o.Seeds)+len(o.Config.Cluster.Seeds) == 0 && !o.NoStart && !service.HasDefaultRoute() {
		c.Note("this node has no default route: if it cannot reach your registries, name the nodes that can, " +
			"by repeating setup on all nodes with --seeds NODES")
	}
}

// A proxy is what a site has configured for other programs. The zero value is none.
type proxy struct{ source, url, exceptions string }

func readProxy(source string, variable func(string) string) proxy {
	get := func(name string) string { return cmp.Or(variable(name), variable(strings.ToUpper(name))) }
	url := cmp.Or(get("https_proxy"), get("http_proxy"), get("all_proxy"))
	if url == "" {
		return proxy{}
	}
	return proxy{source, url, get("no_proxy")}
}

// enrootProxy reads enroot.conf and the files in enroot.conf.d. As in enroot, the first value of a variable counts.
func enrootProxy(conf string) proxy {
	more, _ := filepath.Glob(conf + ".d/*.conf")
	values := map[string]string{}
	for _, path := range append([]string{conf}, more...) {
		text, _ := install.ReadOptional(path)
		parseEnrootConf(text, values)
	}
	return readProxy(conf, func(name string) string { return values[name] })
}

func parseEnrootConf(text string, values map[string]string) {
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(strings.TrimSpace(line), "#")
		if i := strings.IndexAny(line, " \t="); i > 0 && values[line[:i]] == "" {
			values[line[:i]] = strings.Trim(line[i:], " \t=\"'")
		}
	}
}

// settings returns the keys of the origin section, or nil if the agent should not get this proxy.
func (p proxy) settings(c *install.Change) map[string]any {
	if p.url == "" {
		return nil
	}
	u, err := config.ParseProxy(p.url)
	if err != nil {
		c.Note("the proxy in %s %v; if the agent needs one, set origin.proxy", p.source, err)
		return nil
	}
	if u.User != nil {
		c.Note("the proxy in %s has credentials, and all users can read agent.yaml: if the agent needs it, "+
			"put HTTPS_PROXY into an EnvironmentFile of muster-agent.service", p.source)
		return nil
	}
	if addr, _ := netip.ParseAddr(u.Hostname()); addr.IsLoopback() || u.Hostname() == "localhost" {
		c.Note("the proxy %s in %s may be a temporary tunnel: if the agent needs it, set origin.proxy", u, p.source)
		return nil
	}
	var exceptions []string
	for _, item := range strings.FieldsFunc(p.exceptions, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }) {
		if err := config.CheckNoProxy(item); err != nil {
			c.Note("%q of no_proxy in %s is left out: it %v", item, p.source, err)
		} else {
			exceptions = append(exceptions, item)
		}
	}
	c.Note("registries are reached through the proxy %s, as in %s: see origin.proxy and origin.no-proxy", u, p.source)
	if exceptions == nil {
		return map[string]any{"proxy": u.String()}
	}
	return map[string]any{"proxy": u.String(), "no-proxy": exceptions}
}
