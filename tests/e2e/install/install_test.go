// Package install checks the build that 'make' on this machine does not exercise: arm64.
package install

import (
	"context"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"
)

const checkout = "../../.."

var long = os.Getenv("MUSTER_LONG") != ""

// run runs a command that must succeed, with env added to the environment, and returns its output.
func run(t *testing.T, dir string, env []string, command ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir, cmd.Env, cmd.WaitDelay = dir, append(os.Environ(), env...), time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v\n%s", command, err, out)
	}
	return strings.TrimSpace(string(out))
}

// TestARM64 runs the tests of the packages that use assembly on amd64, and portable code elsewhere.
func TestARM64(t *testing.T) {
	if testing.Short() {
		t.Skip("needs QEMU and builds the module")
	}
	if runtime.GOARCH == "arm64" {
		t.Skip("these tests run natively here")
	}
	command := []string{"go", "test", "-count=1", "-exec=qemu-aarch64", "./internal/multisha", "./ztoc/inflate"}
	if !long {
		command = append(command, "-skip=^Test(Cores.*|Reader|Write)$") // these take minutes under emulation
	}
	out := run(t, checkout, []string{"GOARCH=arm64", "CGO_ENABLED=0"}, command...)
	if strings.Count(out, "ok ") != 2 || strings.Contains(out, "no test") {
		t.Error(out)
	}
}
