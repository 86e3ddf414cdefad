package runtimes

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
)

// SnapshotterName is how containerd names muster's snapshotter.
const SnapshotterName = "muster"

// CertsDir is where containerd looks for hosts.toml when nothing says otherwise.
const CertsDir = "/etc/containerd/certs.d"

var (
	proxyTable   = []string{"proxy_plugins", SnapshotterName}
	exportsTable = []string{"proxy_plugins", SnapshotterName, "exports"} // containerd 1.6 ignores it
)

// Keys of the CRI's configuration.
const (
	keySnapshotter = "snapshotter"
	keyAnnotations = "disable_snapshot_annotations"
	keyConfigPath  = "config_path"
	keyMirrors     = "mirrors"
	keyEndpoint    = "endpoint"
	anyRegistry    = "*" // in mirrors
)

// A Containerd is what is to be in containerd's configuration.
type Containerd struct {
	Version     int64  // of a configuration that does not exist yet: 2 for containerd 1, 3 for containerd 2, 0 if unknown
	Socket      string // of the agent
	Snapshotter bool   // the CRI's images are mounted by muster
	Root        string // the snapshotter's directory, whose file system kubelet watches
	ConfigPath  string // for a configuration that has no config_path; empty: CertsDir
	Mirror      string // mirror.listen, for a configuration that has registry.mirrors instead of config_path
	ProxyOnly   bool   // register the snapshotter and leave the CRI alone
}

// SetAll adds what muster needs to config.toml and the files that it imports, in the order in which containerd loads them.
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
	if c.Root != "" {
		proxy = append(proxy, Setting{exportsTable, "root", c.Root})
	}
	proxy = append(proxy, Setting{exportsTable, "enable_remote_snapshot_annotations", "true"}) // for the transfer service
	edits := make([][]Setting, len(changed))
	proxyFile := config.last(func(f file) bool { return Get(f.text, proxyTable[:1], SnapshotterName) != nil })
	edits[proxyFile] = proxy
	if !c.ProxyOnly {
		cri := c.criSettings(config)
		edits[proxyFile] = append(edits[proxyFile], record(config, cri)...)
		edits[config.criFile()] = append(edits[config.criFile()], cri...)
		if old := config.legacyRegistry(); old != "" && c.Mirror != "" {
			at, endpoints := c.endpoints(config)
			edits[at] = append(edits[at], endpoints...)
		} else if old != "" {
			notes = append(notes, fmt.Sprintf("registry.%s is in use, which containerd does not take together with config_path: "+
				"move it to %s/HOST/hosts.toml, then run this again; until then Kubernetes does not pull through muster", old, CertsDir))
		}
	}
	for i, settings := range edits {
		if changed[i], err = Set(changed[i], settings); err != nil {
			return nil, nil, err
		}
	}
	return changed, notes, nil
}

// criSettings returns the CRI's settings that have to change, except for registry.mirrors.
func (c Containerd) criSettings(config Config) (settings []Setting) {
	l, dirs := config.files[config.criFile()].layout, config.CertsDirs()
	if dirs == nil && config.legacyRegistry() == "" {
		path := cmp.Or(c.ConfigPath, CertsDir)
		settings, dirs = append(settings, Setting{l.registry, keyConfigPath, path}), filepath.SplitList(path)
	}
	if c.Snapshotter {
		settings = append(settings, Setting{l.images, keySnapshotter, SnapshotterName})
	}
	// The transfer service of containerd 2 takes a list of directories for one path. This key makes the CRI pull
	// without that service, and unlike use_local_image_pull it exists in every configuration version.
	if (c.Snapshotter || len(dirs) > 1 && config.merges) && config.images(keyAnnotations) != false {
		settings = append(settings, Setting{l.images, keyAnnotations, false})
	}
	return settings
}

// record returns the exports from which Revert undoes the CRI's settings.
func record(site Config, cri []Setting) (exports []Setting) {
	var added []string
	for _, s := range cri {
		if s.Key != keySnapshotter {
			added = append(added, s.Key)
		} else if name, _ := site.images(keySnapshotter).(string); name != "" {
			exports = append(exports, Setting{exportsTable, recordReplaced, name})
		}
	}
	if added != nil {
		exports = append(exports, Setting{exportsTable, recordAdded, strings.Join(added, " ")})
	}
	return exports
}

// endpoints puts the mirror first in each entry of registry.mirrors, and returns the file that these settings are for.
func (c Containerd) endpoints(config Config) (at int, settings []Setting) {
	at = config.fileOf(func(l layout) []string { return l.registry }, keyMirrors)
	f := config.files[at]
	mirrors, _ := config.registry(keyMirrors).(map[string]any)
	hosts := slices.Sorted(maps.Keys(mirrors))
	if mirrors[anyRegistry] == nil {
		hosts = append(hosts, anyRegistry)
	}
	for _, host := range hosts {
		table := slices.Concat(f.layout.registry, []string{keyMirrors, host})
		site, _ := Get(f.text, table, keyEndpoint).([]any)
		settings = append(settings, Setting{table, keyEndpoint, append([]any{mirrorURL(c.Mirror)}, site...)})
	}
	return at, settings
}

// A Finding is something in a runtime's configuration that administrators should know of.
type Finding struct {
	Text, Remedy string
	Harmless     bool
}

// Findings are what the configuration says about its use of muster.
func (c Config) Findings() (list []Finding) {
	const install = "muster install containerd --snapshotter"
	if c.images("discard_unpacked_layers") == true {
		list = append(list, Finding{
			Text: "discard_unpacked_layers is on: containerd keeps no layer to share; muster shares from its own cache", Harmless: true,
		})
	}
	if runtimes := c.ForeignRuntimes(); runtimes != nil && c.Snapshotter() == SnapshotterName {
		list = append(list, Finding{
			Text:   "lazily pulled images cannot run in the runtimes that have their own snapshotter: " + strings.Join(runtimes, ", "),
			Remedy: "install without --snapshotter, if pods use them", Harmless: true,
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
