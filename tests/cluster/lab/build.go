package lab

import (
	"fmt"
	"os"
	"os/exec"
)

// Build builds the muster of this module into the file binary, for a test's TestMain. Debugging information would
// double the time for linking.
func Build(binary string) error {
	cmd := exec.Command("go", "build", "-ldflags=-w", "-o", binary, "github.com/muster-hpc/muster/cmd/muster")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building muster: %w\n%s", err, out)
	}
	return nil
}
