package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/tools"
)

// machineSpecific has the parts of a page's output that vary, as they are after regexp.QuoteMeta, and the pattern for each.
var machineSpecific = []struct {
	shown   *regexp.Regexp
	pattern string
}{
	{regexp.MustCompile(`^.*  .*$`), `$0 *`}, // a table pads its last column too
	{regexp.MustCompile(`  +`), ` +`},
	{regexp.MustCompile(`/home/alice[^\s:]*|registry\\\.test/\S+`), `\S+`},
	{regexp.MustCompile(`\b[0-9a-f]{12}\b`), `[0-9a-f]{12}`},
	{regexp.MustCompile(`[\d\\.]+ [kMG]B`), `[\d.]+ [kMGT]B`},
	{regexp.MustCompile(`\d+%`), `\d+%`}, // how far the background download came before the unmount
	{regexp.MustCompile(`\bnow\b`), `(now|.+ ago)`},
}

// outputPattern matches a line of a page's output on any machine.
func outputPattern(line string) string {
	line = regexp.QuoteMeta(line)
	for _, part := range machineSpecific {
		line = part.shown.ReplaceAllString(line, part.pattern)
	}
	return line
}

// followPage runs the shell sessions of a page with a local image and the muster in bin, and compares their whole output.
func followPage(t *testing.T, name, bin string) {
	page, err := os.ReadFile("../../" + name)
	if err != nil {
		t.Fatal(err)
	}
	local := strings.NewReplacer("python:3.12", image(t, "debian-python"))
	script, shown := "set -e; exec 2>&1; PATH="+bin+":$PATH\n", `\A`
	for _, session := range regexp.MustCompile(`(?m)^    \$ .*\n(    .*\n)*`).FindAllString(local.Replace(string(page)), -1) {
		for line := range strings.Lines(session) {
			if command, ok := strings.CutPrefix(line, "    $ "); ok {
				script += command
			} else {
				shown += outputPattern(strings.TrimSpace(line)) + "\n"
			}
		}
	}
	r := newApptainerUser(t).mustBash(script)
	output := regexp.MustCompile(`(?m)^INFO: .*\n`).ReplaceAllString(r.stdout, "") // Apptainer's, about its installation
	if !strings.Contains(shown, "42") || !regexp.MustCompile(shown+`\z`).MatchString(output) {
		t.Errorf("the output does not match %s:\n%s", shown, r.stdout)
	}
}

func TestTutorial(t *testing.T) { followPage(t, "docs/guide/start.md", filepath.Dir(binary)) }

func TestREADME(t *testing.T) { followPage(t, "README.md", filepath.Dir(binary)) }

func TestReleaseArchive(t *testing.T) {
	if !long {
		t.Skip("only with MUSTER_LONG=1")
	}
	dir := tempDir(t, somebody)
	const script = `make -C ../.. dist DIST=$0/dist BIN=$0/muster STEP=$0/step ARCHES=$1 HELM=$2/bin/helm NFPM=$3/nfpm
		cd $0/dist; sha256sum -c SHA256SUMS; ls *.deb *.rpm *.tgz
		tar -xzf muster-*-linux-$1.tar.gz -C .. --strip-components=1
		for module in go $(go version -m ../bin/muster | awk '$1 == "dep" {print $2}'); do ls ../share/doc/muster/licenses/$module/*; done`
	if out, err := exec.Command("sh", "-ec", script, dir, runtime.GOARCH, tools.Dir(t, "helm"), tools.Dir(t, "nfpm")).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	followPage(t, "README.md", dir+"/bin")
	followPage(t, "docs/guide/start.md", dir+"/bin")
}

// TestGoInstall installs a tagged release of the checkout's HEAD from a local git URL, without a network.
func TestGoInstall(t *testing.T) {
	if !long {
		t.Skip("only with MUSTER_LONG=1")
	}
	dir := tempDir(t, somebody)
	const script = `module=github.com/muster-hpc/muster modules=$(go env GOMODCACHE)
		git init --quiet --bare $1/muster.git; git -C $1/muster.git config receive.shallowUpdate true
		git push --quiet $1/muster.git HEAD:refs/tags/v0.999.0
		go mod download; cd $1
		export GIT_ALLOW_PROTOCOL=file GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=url.file://$1/muster.git.insteadOf GIT_CONFIG_VALUE_0=https://$module
		export GOMODCACHE=$1/modules GOSUMDB=off GONOPROXY=$module GOPROXY=file://$modules/cache/download
		CGO_ENABLED=0 GOBIN=$0/bin go install -modcacherw $module/cmd/muster@latest
		$0/bin/muster --version
		unshare --net sh -c 'ip link set lo up && exec "$0" demo' $0/bin/muster`
	out, err := exec.Command("timeout", "20m", "sh", "-ec", script, dir, t.TempDir()).CombinedOutput()
	// The demo starts its program four times on one node, and once on each node of the cluster.
	if err != nil || !strings.Contains(string(out), "muster version v0.999.0\n") || strings.Count(string(out), "read and verified") != 8 {
		t.Fatalf("%v: %s", err, out)
	}
	followPage(t, "README.md", dir+"/bin")
	followPage(t, "docs/guide/start.md", dir+"/bin")
}
