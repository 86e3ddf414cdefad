package runtimes

import (
	"cmp"
	"fmt"
	"path/filepath"
	"reflect"
	"slices"
)

// A layout says where a configuration version has the CRI's image settings.
type layout struct {
	plugin           string
	images, registry []string
}

func newLayout(plugin string, images ...string) layout {
	return layout{plugin, append([]string{"plugins", plugin}, images...), []string{"plugins", plugin, "registry"}}
}

// layouts is indexed by configuration version. Version 3 came with containerd 2.0, version 4 with 2.3.
var layouts = []layout{
	1: newLayout("cri", "containerd"),
	2: newLayout("io.containerd.grpc.v1.cri", "containerd"),
	3: newLayout("io.containerd.cri.v1.images"),
	4: newLayout("io.containerd.cri.v1.images"),
}

type file struct {
	text   string
	layout layout
}

func (f file) has(l layout) bool { return Get(f.text, []string{"plugins"}, l.plugin) != nil }

// A Config is containerd's configuration, as containerd combines it from config.toml and its imports.
type Config struct {
	files []file
	// merges is set for containerd 2, which merges the files key by key. In containerd 1, the last file that has a table
	// of a plug-in replaces all settings of that plug-in.
	merges bool
}

// Read parses config.toml and the files that it imports, in the order in which containerd loads them.
func (c Containerd) Read(texts []string) (config Config, err error) {
	root := int64(1)
	for i, text := range texts {
		m, err := parse(text)
		if err != nil {
			return config, err
		}
		version, isNumber := m["version"].(int64)
		if !isNumber && m["version"] != nil {
			return config, fmt.Errorf("version must be a whole number, not %s", literal(m["version"]))
		}
		if version < 0 || version >= int64(len(layouts)) {
			return config, fmt.Errorf("configuration version %d is not supported; muster knows versions up to %d", version, len(layouts)-1)
		}
		if i == 0 {
			root = max(version, 1)
			config.merges = c.Version > 2 || root > 2
		}
		f := file{text, layouts[root]} // containerd 1 reads every file by the version of the first
		if config.merges {             // containerd 2 migrates each file, and keeps the tables that are newer than it
			f.layout = layouts[cmp.Or(version, root)]
			for _, l := range layouts[max(version, 1):] {
				if f.has(l) {
					f.layout = l
					break
				}
			}
			if Get(text, f.layout.images, "runtimes") == nil { // the migration then drops these settings
				f.layout.images = layouts[3].images
			}
		}
		config.files = append(config.files, f)
	}
	return config, nil
}

// last returns the number of the last file that matches, or else of config.toml.
func (c Config) last(match func(file) bool) int {
	for i, f := range slices.Backward(c.files) {
		if match(f) {
			return i
		}
	}
	return 0
}

// criFile returns the number of the file whose CRI settings take precedence.
func (c Config) criFile() int { return c.last(func(f file) bool { return f.has(f.layout) }) }

// fileOf returns the number of the file that decides a CRI setting.
func (c Config) fileOf(table func(layout) []string, key string) int {
	if !c.merges {
		return c.criFile()
	}
	return c.last(func(f file) bool { return Get(f.text, table(f.layout), key) != nil })
}

// cri returns the effective value of a CRI setting, or nil.
func (c Config) cri(table func(layout) []string, key string) any {
	f := c.files[c.fileOf(table, key)]
	return Get(f.text, table(f.layout), key)
}

func (c Config) images(key string) any {
	return c.cri(func(l layout) []string { return l.images }, key)
}

func (c Config) registry(key string) any {
	return c.cri(func(l layout) []string { return l.registry }, key)
}

// text returns the last non-empty value of a string setting outside the CRI.
func (c Config) text(table []string, key string) (value string) {
	for _, f := range c.files {
		s, _ := Get(f.text, table, key).(string)
		value = cmp.Or(s, value)
	}
	return value
}

// Root is containerd's data directory.
func (c Config) Root() string { return cmp.Or(c.text(nil, "root"), "/var/lib/containerd") }

// Address is containerd's socket.
func (c Config) Address() string {
	return cmp.Or(c.text([]string{"plugins", "io.containerd.server.v1.grpc"}, "address"), c.text([]string{"grpc"}, "address"),
		"/run/containerd/containerd.sock")
}

// Snapshotter is the one that the CRI uses.
func (c Config) Snapshotter() string {
	name, _ := c.images("snapshotter").(string)
	return cmp.Or(name, "overlayfs")
}

// CertsDirs lists the directories of config_path. It is nil if that is unset.
func (c Config) CertsDirs() (dirs []string) {
	path, _ := c.registry("config_path").(string)
	for _, dir := range filepath.SplitList(path) {
		if dir != "" {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

// legacyRegistry names a setting in use with which containerd refuses config_path, or returns "".
func (c Config) legacyRegistry() string {
	if c.CertsDirs() != nil {
		return ""
	}
	if mirrors, _ := c.registry("mirrors").(map[string]any); len(mirrors) > 0 {
		return "mirrors"
	}
	configs, _ := c.registry("configs").(map[string]any)
	for _, host := range configs {
		if m, _ := host.(map[string]any); m["tls"] != nil {
			return "configs.*.tls"
		}
	}
	return ""
}

// Equivalent reports whether containerd uses muster in the same way with both configurations.
func (c Config) Equivalent(other Config) bool {
	effect := func(c Config) []any {
		return []any{
			c.Snapshotter(), c.images(keyAnnotations) == false, c.CertsDirs(), c.registry(keyMirrors), c.text(proxyTable, "address"),
			c.text(exportsTable, "root"), c.text(exportsTable, "enable_remote_snapshot_annotations"),
		}
	}
	return reflect.DeepEqual(effect(c), effect(other))
}

// SandboxImage is the image of pod sandboxes. The default has no tag, because that depends on containerd's release.
func (c Config) SandboxImage() string {
	image := "registry.k8s.io/pause"
	for _, f := range c.files {
		for _, l := range layouts[1:] {
			old, _ := Get(f.text, []string{"plugins", l.plugin}, "sandbox_image").(string)
			pinned, _ := Get(f.text, []string{"plugins", l.plugin, "pinned_images"}, "sandbox").(string)
			image = cmp.Or(pinned, old, image)
		}
	}
	return image
}

// OtherProxy returns the CRI's snapshotter if that is another external one, such as SOCI or GKE's image streaming.
func (c Config) OtherProxy() string {
	name := c.Snapshotter()
	if name == SnapshotterName || c.text([]string{"proxy_plugins", name}, "address") == "" {
		return ""
	}
	return name
}

// ForeignRuntimes lists the CRI's runtimes that name a snapshotter other than muster's. containerd unpacks an image for
// those from its layers' blobs, which a lazily pulled image does not have.
func (c Config) ForeignRuntimes() (names []string) {
	for _, f := range c.files {
		for _, table := range [][]string{
			{"plugins", layouts[1].plugin, "containerd", "runtimes"},
			{"plugins", layouts[2].plugin, "containerd", "runtimes"},
			{"plugins", "io.containerd.cri.v1.runtime", "containerd", "runtimes"},
			{"plugins", layouts[3].plugin, "runtime_platforms"},
		} {
			runtimes, _ := Get(f.text, table[:len(table)-1], table[len(table)-1]).(map[string]any)
			for name, runtime := range runtimes {
				settings, _ := runtime.(map[string]any)
				if own, _ := settings[keySnapshotter].(string); own != "" && own != SnapshotterName {
					names = append(names, name)
				}
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
