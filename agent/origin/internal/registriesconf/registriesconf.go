// Package registriesconf reads containers-registries.conf(5), where podman, skopeo and Apptainer find mirrors and
// relocated, insecure or blocked registries. Short-name aliases and search registries are not read.
package registriesconf

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
)

// Config is the main file merged with its drop-ins.
type Config struct {
	CredentialHelpers []string
	rules             map[string]rule // by prefix
}

// A rule is one [[registry]] table.
type rule struct {
	Prefix     string   `toml:"prefix"`
	Location   string   `toml:"location"`
	Insecure   bool     `toml:"insecure"`
	Blocked    bool     `toml:"blocked"`
	DigestOnly bool     `toml:"mirror-by-digest-only"`
	Mirrors    []mirror `toml:"mirror"`
	file       string
}

type mirror struct {
	Location string `toml:"location"`
	Insecure bool   `toml:"insecure"`
	PullFrom string `toml:"pull-from-mirror"`
}

// Files lists the calling user's configuration files in load order. systemDir is normally /etc/containers. It is an error if a variable
// names a missing file, or if a directory of drop-ins cannot be listed.
func Files(systemDir string) ([]string, error) {
	system, user := filepath.Join(systemDir, "registries.conf"), conffile.Home(".config/containers/registries.conf")
	main, parents := system, []string{system, user}
	if named := cmp.Or(os.Getenv("CONTAINERS_REGISTRIES_CONF"), os.Getenv("REGISTRIES_CONFIG_PATH")); named != "" {
		main = named
		if _, err := os.Stat(named); err != nil {
			return nil, err
		}
	} else if exists(user) {
		main, parents = user, []string{user}
	}
	files := []string{main}
	for _, parent := range parents {
		if parent == "" || !exists(parent+".d") {
			continue
		}
		entries, err := os.ReadDir(parent + ".d")
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			if !e.IsDir() && strings.HasSuffix(e.Name(), ".conf") {
				files = append(files, filepath.Join(parent+".d", e.Name()))
			}
		}
	}
	return files, nil
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// Load merges files. It fails if one cannot be read whole, because that one may block or redirect a registry.
func Load(files []string) (Config, error) {
	c := Config{rules: map[string]rule{}}
	for _, file := range files {
		b, err := conffile.Read(file)
		if err == nil {
			err = c.merge(file, b)
		}
		if err != nil {
			return Config{}, conffile.Explain(file, err)
		}
	}
	return c, nil
}

func (c *Config) merge(file string, text []byte) error {
	var doc struct {
		Rules   []rule   `toml:"registry"`
		Helpers []string `toml:"credential-helpers"`
		V1      struct {
			Insecure, Block struct{ Registries []string }
		} `toml:"registries"`
	}
	if err := toml.Unmarshal(text, &doc); err != nil {
		return err
	}
	insecure, blocked := doc.V1.Insecure.Registries, doc.V1.Block.Registries
	for _, host := range slices.Concat(insecure, blocked) {
		doc.Rules = append(doc.Rules, rule{
			Location: host, Insecure: slices.Contains(insecure, host), Blocked: slices.Contains(blocked, host),
		})
	}
	for i := range doc.Rules {
		if err := doc.Rules[i].normalize(); err != nil {
			return fmt.Errorf("[[registry]] %d: %w", i+1, err)
		}
	}
	for _, r := range slices.Backward(doc.Rules) { // within a file, the first table for a prefix wins
		r.file = file
		c.rules[r.Prefix] = r
	}
	if doc.Helpers != nil {
		c.CredentialHelpers = doc.Helpers
	}
	return nil
}

func (r *rule) normalize() error {
	r.Location = strings.TrimRight(r.Location, "/")
	r.Prefix = cmp.Or(strings.TrimRight(r.Prefix, "/"), r.Location)
	domain, wildcard := strings.CutPrefix(r.Prefix, "*.")
	if wildcard && strings.ContainsAny(domain, "/:@") {
		return fmt.Errorf("wildcard prefix %q must have the form *.example.org", r.Prefix)
	}
	locations := []string{domain, cmp.Or(r.Location, domain)}
	for i := range r.Mirrors {
		m := &r.Mirrors[i]
		m.Location = strings.TrimRight(m.Location, "/")
		locations = append(locations, m.Location)
		switch {
		case !slices.Contains([]string{"", "all", "digest-only", "tag-only"}, m.PullFrom):
			return fmt.Errorf("pull-from-mirror is %q; use all, digest-only or tag-only", m.PullFrom)
		case r.DigestOnly && m.PullFrom != "":
			return errors.New("pull-from-mirror cannot be combined with mirror-by-digest-only")
		case r.DigestOnly:
			m.PullFrom = "digest-only"
		}
	}
	for _, l := range locations {
		if u, err := url.Parse("//" + l); err != nil || u.Host == "" || u.User != nil || strings.Contains(l, "//") {
			return fmt.Errorf("location %q must have the form host[:port][/path], without a scheme", l)
		}
	}
	return nil
}

// A Name is a fully qualified image name.
type Name struct{ Host, Repository, Tag, Digest string }

// A Source is a place to pull an image from.
type Source struct {
	Name
	Insecure bool // plain HTTP and unverified certificates are allowed
}

// A Route says where an image is pulled from: the mirrors in order, then Primary.
type Route struct {
	Mirrors []Source
	Primary Source
	Blocked bool
	File    string // that holds the matching table; empty if none matches
}

// Route applies the table with the longest matching prefix.
func (c Config) Route(n Name) Route {
	var best rule
	var rest string
	for _, r := range c.rules {
		// Ties go to the literal prefix, which sorts after "*".
		better := cmp.Or(cmp.Compare(len(r.Prefix), len(best.Prefix)), cmp.Compare(r.Prefix, best.Prefix)) > 0
		if tail, ok := r.match(n); ok && better {
			best, rest = r, tail
		}
	}
	route := Route{Primary: Source{n, best.Insecure}, Blocked: best.Blocked, File: best.file}
	if best.Location != "" {
		route.Primary.Name = n.relocate(best.Location + rest)
	}
	for _, m := range best.Mirrors {
		if m.PullFrom == "digest-only" && n.Digest == "" || m.PullFrom == "tag-only" && n.Tag == "" {
			continue
		}
		route.Mirrors = append(route.Mirrors, Source{n.relocate(m.Location + rest), m.Insecure})
	}
	return route
}

// match returns the part of n's repository that follows the rule's prefix.
func (r rule) match(n Name) (rest string, ok bool) {
	if strings.HasPrefix(r.Prefix, "*.") {
		host, _, _ := strings.Cut(n.Host, ":")
		return "/" + n.Repository, strings.HasSuffix(host, r.Prefix[1:])
	}
	name := n.Host + "/" + n.Repository
	if r.Prefix == name || r.Prefix == name+":"+n.Tag || r.Prefix == name+"@"+n.Digest {
		return "", true
	}
	rest, ok = strings.CutPrefix(name, r.Prefix)
	return rest, ok && strings.HasPrefix(rest, "/")
}

// relocate moves n to a location, which may replace the tag but never the digest.
func (n Name) relocate(location string) Name {
	location, _, _ = strings.Cut(location, "@")
	host, path, _ := strings.Cut(location, "/")
	repository, tag, _ := strings.Cut(path, ":")
	return Name{Host: host, Repository: cmp.Or(repository, n.Repository), Tag: cmp.Or(tag, n.Tag), Digest: n.Digest}
}
