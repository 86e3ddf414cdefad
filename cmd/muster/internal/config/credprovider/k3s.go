package credprovider

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

const (
	k3sConfig    = "/etc/rancher/k3s/config.yaml"
	k3sProviders = "/var/lib/rancher/credentialprovider"
)

// ofK3s finds the same paths as OfKubelet on a k3s node. Because k3s overwrites its command line at startup, ofK3s reads the
// configuration files under the given root directory. Like k3s, it falls back to default paths, and uses providers only if both paths
// exist.
func ofK3s(root, cmdline string) (config, binDir string) {
	args := []string{configFlag + "=" + k3sProviders + "/config.yaml", binDirFlag + "=" + k3sProviders + "/bin"}
	dropIns, _ := filepath.Glob(root + k3sConfig + ".d/*.y*ml")
	for _, file := range append([]string{root + k3sConfig}, dropIns...) {
		text, _ := os.ReadFile(file) // each file is optional
		args = append(args, k3sFlags(text)...)
	}
	config, binDir = parseFlags(strings.Join(append(args, cmdline), "\x00"))
	for _, path := range []string{config, binDir} {
		if _, err := os.Stat(root + path); err != nil {
			return "", ""
		}
	}
	return config, binDir
}

// k3sFlags converts a configuration file to flags, with one flag for each item of a list. A key may end in "+" to extend an earlier list.
func k3sFlags(text []byte) (flags []string) {
	var settings map[string]any
	_ = yaml.Unmarshal(text, &settings) // Ignore the error: k3s is running, so its configuration file is valid.
	for _, key := range slices.Sorted(maps.Keys(settings)) {
		values, isList := settings[key].([]any)
		if !isList {
			values = []any{settings[key]}
		}
		for _, value := range values {
			flags = append(flags, fmt.Sprintf("--%s=%v", strings.TrimSuffix(key, "+"), value))
		}
	}
	return flags
}
