package runtimes

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// SnapshotterName is how containerd names muster's snapshotter.
const SnapshotterName = "muster"

// CertsDir is where containerd looks for hosts.toml when nothing says otherwise.
const CertsDir = "/etc/containerd/certs.d"

var proxyTable = []string{"proxy_plugins", SnapshotterName}

// A Containerd is what is to be in containerd's configuration.
type Containerd struct {
	Version     int64  // of a configuration that does not exist yet: 2 for containerd 1, 3 for containerd 2, 0 if unknown
	Socket      string // of the agent
	Snapshotter bool   // the CRI's images are mounted by muster
	Root        string // the snapshotter's directory, whose file system kubelet watches
	ConfigPath  string // for a configuration that has no config_path; empty: CertsDir
	ProxyOnly   bool   // register the snapshotter and leave the CRI alone
}

// Set is containerd's config.toml with what muster needs, and certs is the directory of hosts.toml files that it names then.
func (c Containerd) Set(text string) (changed, certs string, notes []string, err error) {
	texts, notes, err := c.SetAll([]string{text})
	if err != nil {
		return Undo(text), "", nil, err
	}
	certs, _ = c.certs(texts[0])
	return texts[0], certs, notes, nil
}

// SetAll is Set for config.toml and the files that it imports, in the order in which containerd loads them.
func (c Containerd) SetAll(texts []string) (changed, notes []string, err error) {
	for _, text := range texts {
		changed = append(changed, Undo(text))
	}
	if strings.TrimSpace(changed[0]) == "" {
		if c.Version == 0 {
			return nil, nil, errors.New("there is no configuration, and no containerd to ask which version it reads: " +
				"'containerd config default' writes one")
		}
		changed[0] += block(changed[0], fmt.Sprintf("version = %d\n", c.Version))
	}
	config, err := c.Read(changed)
	if err != nil {
		return nil, nil, err
	}
	proxy := []Setting{{proxyTable, "type", "snapshot"}, {proxyTable, "address", c.Socket}}
	exports := slices.Concat(proxyTable, []string{"exports"}) // containerd 1.6 ignores them
	if c.Root != "" {
		proxy = append(proxy, Setting{exports, "root", c.Root})
	}
	proxy = append(proxy, Setting{exports, "enable_remote_snapshot_annotations", "true"}) // for the transfer service
	at := config.last(func(f file) bool { return Get(f.text, proxyTable[:1], SnapshotterName) != nil })
	if changed[at], err = Set(changed[at], proxy); err != nil || c.ProxyOnly {
		return changed, nil, err
	}

	at = config.criFile()
	cri, notes := c.criSettings(config, config.files[at].layout)
	changed[at], err = Set(changed[at], cri)
	return changed, notes, err
}

func (c Containerd) criSettings(config Config, l layout) (settings []Setting, notes []string) {
	dirs := config.CertsDirs()
	if old := config.legacyRegistry(); dirs == nil && old != "" {
		notes = append(notes, fmt.Sprintf("registry.%s is in use, which containerd does not take together with config_path: "+
			"move it to %s/HOST/hosts.toml, then run this again; until then Kubernetes does not pull through muster", old, CertsDir))
	} else if dirs == nil {
		path := cmp.Or(c.ConfigPath, CertsDir)
		settings, dirs = append(settings, Setting{l.registry, "config_path", path}), filepath.SplitList(path)
	}
	if c.Snapshotter {
		settings = append(settings, Setting{l.images, "snapshotter", SnapshotterName})
	}
	// The transfer service of containerd 2 takes a list of directories for one path. This key makes the CRI pull
	// without that service, and unlike use_local_image_pull it exists in every configuration version.
	if c.Snapshotter || len(dirs) > 1 && config.merges {
		settings = append(settings, Setting{l.images, "disable_snapshot_annotations", false})
	}
	return settings, notes
}

// Certs is the first directory of hosts.toml files that a config.toml names, or the usual one when it names none.
func Certs(text string) (dir string, named bool) { return Containerd{}.certs(text) }

func (c Containerd) certs(text string) (dir string, named bool) {
	if config, err := c.Read([]string{text}); err == nil && config.CertsDirs() != nil {
		return config.CertsDirs()[0], true
	}
	return CertsDir, false
}

// A Finding is something in a runtime's configuration that administrators should know of.
type Finding struct {
	Text, Remedy string
	Harmless     bool
}

// Findings are what a containerd's config.toml says about its use of muster.
func Findings(text string) []Finding {
	config, err := Containerd{}.Read([]string{text})
	if err != nil {
		return []Finding{{Text: "config.toml cannot be read: " + err.Error(), Remedy: "correct it"}}
	}
	return config.Findings()
}

// Findings are what the configuration says about its use of muster.
func (c Config) Findings() (list []Finding) {
	const install = "muster install containerd --snapshotter"
	if c.images("discard_unpacked_layers") == true {
		list = append(list, Finding{
			Text: "discard_unpacked_layers is on: containerd keeps no layer to share; muster shares from its own cache", Harmless: true,
		})
	}
	registered, used := c.text(proxyTable, "address") != "", c.Snapshotter() == SnapshotterName
	switch {
	case used && !registered:
		list = append(list, Finding{Text: "the CRI uses a snapshotter muster that is not configured: nothing can be pulled", Remedy: install})
	case used && c.images("disable_snapshot_annotations") != false: // true by default
		list = append(list, Finding{
			Text:   "disable_snapshot_annotations is on: the snapshotter does not get image references, so nothing is mounted lazily",
			Remedy: install,
		})
	case registered && !used:
		list = append(list, Finding{
			Text:   "muster's snapshotter is registered, but the CRI does not use it: images are pulled whole",
			Remedy: install + ", if pods are to start before their images are complete", Harmless: true,
		})
	}
	return list
}
