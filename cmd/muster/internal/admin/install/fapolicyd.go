package install

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
)

// trustFile lists what trustPrograms has added.
const trustFile = "/etc/fapolicyd/trust.d/muster"

// trustPrograms adds files and directories to fapolicyd's trust database, if the node has one. By default, fapolicyd lets users run only
// what a package has installed.
func trustPrograms(ctx context.Context, c *Change, paths ...string) error {
	cli, err := exec.LookPath("fapolicyd-cli")
	if err != nil {
		return nil
	}
	for _, path := range paths {
		if !exists(path) {
			continue
		}
		c.Note("fapolicyd trusts %s: see %s", path, trustFile)
		if c.DryRun {
			continue
		}
		// "add" fails if all files are listed already, and "update" if none is.
		_, addErr := Run(ctx, nil, cli, "--file", "add", path, "--trust-file", filepath.Base(trustFile))
		_, updateErr := Run(ctx, nil, cli, "--file", "update", path, "--trust-file", filepath.Base(trustFile))
		if addErr != nil && updateErr != nil {
			return fmt.Errorf("fapolicyd would keep users from running %s: %w", path, errors.Join(addErr, updateErr))
		}
		_, _ = Run(ctx, nil, cli, "--update") // fails while the daemon is stopped
	}
	return nil
}
