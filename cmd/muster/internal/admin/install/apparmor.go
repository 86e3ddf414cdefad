package install

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
)

// appArmorProfile confines nothing. On a node that restricts user namespaces, only programs with such a profile may use
// them.
const appArmorProfile = `# Written by 'muster install apparmor'. Put additions in local/muster.
abi <abi/4.0>,
include <tunables/global>

profile muster "%s" flags=(unconfined) {
  userns,
  include if exists <local/muster>
}

profile muster-step "%s/step" flags=(unconfined) {
  userns,
  include if exists <local/muster>
}
`

// AppArmor installs the profile that lets muster and the hooks' step program create user namespaces.
type AppArmor struct {
	Muster string // the program's path
	Hooks  string // the directory of Slurm's hooks
	root   string // of the file system, for tests
}

// Apply writes and loads the profile, or unloads and removes it.
func (a AppArmor) Apply(ctx context.Context, c *Change) error {
	file := filepath.Join("/", a.root, "etc/apparmor.d/muster")
	running := !c.DryRun && exists(filepath.Join("/", a.root, "sys/kernel/security/apparmor")) // not in a node image
	if c.Undo {
		if running && exists(file) {
			_, _ = Run(ctx, nil, "apparmor_parser", "--remove", file) // it may not be loaded
		}
		return c.Remove(file)
	}
	if !exists(filepath.Join(filepath.Dir(file), "abi/4.0")) {
		return errors.New("this node has no AppArmor 4: earlier versions neither restrict user namespaces nor accept the profile")
	}
	for _, path := range []string{a.Muster, a.Hooks} {
		if !filepath.IsAbs(path) || strings.ContainsAny(path, "\"\\*?[]{}@^\n") {
			return fmt.Errorf("an AppArmor profile cannot name %q: install muster under a plain absolute path", path)
		}
	}
	if err := c.Write(file, fmt.Sprintf(appArmorProfile, a.Muster, a.Hooks), 0o644); err != nil || !running {
		return err
	}
	_, err := Run(ctx, nil, "apparmor_parser", "--replace", file)
	return err
}
