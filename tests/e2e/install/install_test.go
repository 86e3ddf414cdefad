// Package install checks the builds that 'make' on this machine does not exercise: 'go install', and arm64.
package install

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"
)

const (
	module   = "github.com/muster-hpc/muster"
	checkout = "../../.."
)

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

// TestGoInstall installs a tagged release of the checkout's HEAD from a local git URL, without a network.
func TestGoInstall(t *testing.T) {
	if testing.Short() {
		t.Skip("needs git and builds the module")
	}
	if !long {
		t.Skip("only with MUSTER_LONG=1")
	}
	const version = "v0.999.0"
	dir := t.TempDir()
	repository := filepath.Join(dir, "muster.git")
	run(t, checkout, nil, "git", "init", "--quiet", "--bare", repository)
	run(t, checkout, nil, "git", "-C", repository, "config", "receive.shallowUpdate", "true")
	run(t, checkout, nil, "git", "push", "--quiet", repository, "HEAD:refs/tags/"+version)
	run(t, checkout, nil, "go", "mod", "download")
	run(t, dir, []string{
		"GOBIN=" + dir, "GOMODCACHE=" + filepath.Join(dir, "modules"), "GOSUMDB=off", "GONOPROXY=" + module,
		"GOPROXY=file://" + run(t, checkout, nil, "go", "env", "GOMODCACHE") + "/cache/download",
		"GIT_ALLOW_PROTOCOL=file", "GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url.file://" + repository + ".insteadOf", "GIT_CONFIG_VALUE_0=https://" + module,
	}, "go", "install", "-modcacherw", module+"/cmd/muster@"+version)

	muster := filepath.Join(dir, "muster")
	if out := run(t, "/", nil, muster, "--version"); out != "muster version "+version {
		t.Errorf("--version prints %q", out)
	}
	out := run(t, "/", nil, "unshare", "--net", "sh", "-c", `ip link set lo up && exec "$0" demo`, muster)
	// Four starts on one node, and one on each node of the cluster.
	if n := strings.Count(out, "read and verified"); n != 8 {
		t.Errorf("the demo ran its program %d times:\n%s", n, out)
	}
}

// TestARM64 runs the tests of the packages that use assembly on amd64, and portable code elsewhere.
func TestARM64(t *testing.T) {
	if testing.Short() {
		t.Skip("needs QEMU and builds the module")
	}
	if runtime.GOARCH == "arm64" {
		t.Skip("these tests run natively here")
	}
	command := []string{"go", "test", "-count=1", "-exec=qemu-aarch64", "./ztoc/inflate", "./ztoc/twosum"}
	if !long {
		command = append(command, "-skip=^Test(Cores.*|Reader|Write)$") // these take minutes under emulation
	}
	out := run(t, checkout, []string{"GOARCH=arm64", "CGO_ENABLED=0"}, command...)
	if strings.Count(out, "ok ") != 2 || strings.Contains(out, "no test") {
		t.Error(out)
	}
}
