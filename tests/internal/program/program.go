// Package program provides the muster of this checkout to tests that run it.
package program

import (
	"fmt"
	"os"
	"os/exec"
)

// Variable names the binary that tests/gate has built for all packages of a run.
const Variable = "MUSTER_GATE_BINARY"

// Build builds muster into the file binary. Debugging information would double the time for linking.
func Build(binary string) error {
	cmd := exec.Command("go", "build", "-ldflags=-w", "-o", binary, "github.com/muster-hpc/muster/cmd/muster")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building muster: %w\n%s", err, out)
	}
	return nil
}

// Install copies the gate's muster to the file binary, which the test may then move or replace. Without the gate it builds muster.
func Install(binary string) error {
	built := os.Getenv(Variable)
	if built == "" {
		return Build(binary)
	}
	// A child process writes the copy. A descriptor for writing in this process could leak into a concurrent fork, and make exec fail.
	if out, err := exec.Command("install", built, binary).CombinedOutput(); err != nil {
		return fmt.Errorf("copying muster: %w\n%s", err, out)
	}
	return nil
}
