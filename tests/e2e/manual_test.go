package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// machineSpecific has the parts of a page's output that vary, as they are after regexp.QuoteMeta, and the pattern for each.
var machineSpecific = []struct {
	shown   *regexp.Regexp
	pattern string
}{
	{regexp.MustCompile(`^.*  .*$`), `$0 *`}, // a table pads its last column too
	{regexp.MustCompile(`  +`), ` +`},
	{regexp.MustCompile(`/home/alice[^\s:]*`), `\S+`},
	{regexp.MustCompile(`\b[0-9a-f]{12}\b`), `[0-9a-f]{12}`},
	{regexp.MustCompile(`[\d\\.]+ [kMG]B`), `[\d.]+ [kMGT]B`},
	{regexp.MustCompile(`\d+%`), `\d+%`}, // how far the background download came before the unmount
	{regexp.MustCompile(`\bnow\b`), `(now|.+ ago)`},
	{regexp.MustCompile(`\d+(?:\\\.\d+)? (files|of them|node-seconds)`), `[\d.]+ $1`},
	{regexp.MustCompile(`\d+\\\.\d+ s\b`), `[\d.]+ s`},
	{regexp.MustCompile(`\b0\\\.\d\d\b`), `[\d.]+`}, // a price that depends on a measured time
	{regexp.MustCompile(`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d`), `\S+ \S+`},
	{regexp.MustCompile(`node vm`), `node \S+`},
	{regexp.MustCompile(`^slow start: `), `(slow start: .*\n.*\n *)*$0`}, // a busy machine may report additional causes
}

// outputPattern converts a line of a page's sample output into a regular expression that matches on any machine. A line that contains
// only an ellipsis matches any number of lines.
func outputPattern(line string) string {
	switch line {
	case "":
		return ""
	case "…":
		return `(.*\n)*`
	}
	line = regexp.QuoteMeta(line)
	for _, part := range machineSpecific {
		line = part.shown.ReplaceAllString(line, part.pattern)
	}
	return ` *` + line + "\n+"
}

// followPage calls followPageAs with a new user and an image from the test registry.
func followPage(t *testing.T, name, bin string) {
	followPageAs(t, newApptainerUser(t), name, bin, image(t, "debian-python"))
}

// followPageAs runs a page's shell sessions as user u, and compares their whole output with the output that the page shows. It replaces
// the page's image with ref, and uses the muster binary in the directory bin.
func followPageAs(t *testing.T, u apptainerUser, name, bin, ref string) {
	script, shown := "set -e; exec 2>&1; PATH="+bin+":$PATH\n", ""
	for _, block := range codeBlocks(t, name) {
		if !strings.HasPrefix(block, prompt) {
			continue
		}
		for line := range strings.Lines(strings.ReplaceAll(block, "python:3.12", ref)) {
			if command, ok := strings.CutPrefix(line, prompt); ok {
				script += command
			} else {
				shown += outputPattern(strings.TrimSpace(line))
			}
		}
	}
	if shown == "" {
		t.Fatalf("%s shows no output", name)
	}
	r := u.mustBash(script)
	output := regexp.MustCompile(`(?m)^INFO: .*\n`).ReplaceAllString(r.stdout, "") // Apptainer's, about its installation
	if !regexp.MustCompile(`\A` + shown + `\z`).MatchString(output) {
		t.Errorf("the output does not match %s:\n%s", shown, r.stdout)
	}
}

// TestTutorial is separate from TestGuide so that the short test tier (tests/gate/short.go) can run it alone.
func TestTutorial(t *testing.T) { followPage(t, "docs/guide/apptainer.md", filepath.Dir(binary)) }

func TestGuide(t *testing.T) {
	t.Parallel()
	pages, err := os.ReadDir("../../docs/guide")
	noError(t, err)
	for _, page := range pages {
		name := page.Name()
		if name == "apptainer.md" || name == "jobs.md" { // TestTutorial and the Slurm and Flux tests cover these pages.
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u, ref := newApptainerUser(t), image(t, "debian-python")
			switch name {
			case "fast-starts.md", "troubleshooting.md": // These pages need an unindexed image, but other tests index the shared image.
				ref = strings.Replace(ref, "/debian-python", "/guide-"+strings.TrimSuffix(name, ".md"), 1)
				_, err := registry.Push(t.Context(), ref, layout(t, "debian-python"), "latest")
				noError(t, err)
			case "slow-start.md":
				ref = runSlowGuideJob(t, u)
			}
			followPageAs(t, u, "docs/guide/"+name, filepath.Dir(binary), ref)
		})
	}
}

// runSlowGuideJob runs the guide's example job (ID 4711) against a slow registry, and returns the reference of the job's image.
func runSlowGuideJob(t *testing.T, u apptainerUser) string {
	proxy := front(t)
	ref := through(proxy, indexed(t, "debian-python"))
	run := `"$MUSTER" run --require-lazy ` + ref
	u.mustBash(run + " true") // This fetches the index before the registry slows down.
	proxy.Inject(blobs(""), 0, registry.Delay(700*time.Millisecond))
	u.mustBash("SLURM_JOB_ID=4711 " + run + " python3 -c 'import numpy'")
	return ref
}

func TestSlowFirstStartOnOneNodeHasAReport(t *testing.T) {
	t.Parallel()
	u, proxy := newApptainerUser(t), front(t)
	ref := through(proxy, coreutilsImage(t))
	proxy.Inject(blobs(""), 0, registry.Delay(2*time.Second))
	r := u.mustBash(`SLURM_JOB_ID=12 "$MUSTER" run --index-use=false --entrypoint /bin/sh ` + ref + ` -c :; "$MUSTER" report 12`)
	if !strings.Contains(r.stdout, "no usable layer index") {
		t.Error(r.stdout)
	}
}

func TestReportCoversTheWrappersLookup(t *testing.T) {
	t.Parallel()
	u, proxy := newApptainerUser(t), front(t)
	ref := through(proxy, coreutilsImage(t))
	proxy.Inject(registry.Match{}, 1, registry.Delay(4*time.Second))
	r := u.mustBash(activate + scheduler + `SLURM_JOB_ID=13 job 1 apptainer exec docker://` + ref + ` sh -c :; "$MUSTER" report 13`)
	if !strings.Contains(r.stdout, "the registry was slow to resolve") {
		t.Error(r.stdout, r.stderr)
	}
}

// inCheckout runs commands in a fresh copy of the checkout, with HOME set to home, and returns their output. The commands run as root,
// because root owns Go's caches.
func inCheckout(t *testing.T, home, commands string) string {
	const prepare = `tar -C ../.. -c --exclude=./build --exclude=./.git . | tar -C "$1" -x; cd "$1"
		export GOCACHE=$(go env GOCACHE) GOMODCACHE=$(go env GOMODCACHE) XDG_CONFIG_HOME=$HOME/.config
		HOME=$0; set --
`
	out, err := exec.Command("timeout", "20m", "bash", "-ec", prepare+commands, home, t.TempDir()).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v: %s", commands, err, out)
	}
	return string(out)
}

// TestREADME installs muster as the README says, and then runs the README's shell sessions with the installed binary.
func TestREADME(t *testing.T) {
	t.Parallel()
	home := tempDir(t, somebody)
	words := strings.Fields(inCheckout(t, home, readmeBlock(t, installCommand)+"command -v muster"))
	installed := words[len(words)-1]
	if !strings.HasPrefix(installed, home) {
		t.Fatalf("the shell finds %s, which is not in the home directory", installed)
	}
	followPage(t, "README.md", filepath.Dir(installed))
}

func TestREADMEDemo(t *testing.T) {
	if !long {
		t.Skip("only with MUSTER_LONG=1")
	}
	out := inCheckout(t, tempDir(t, 0), readmeBlock(t, demoCommand))
	if strings.Count(out, "says 45") != 8 { // four starts on one node, and one on each node of the cluster
		t.Error(out)
	}
}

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
	followPage(t, "docs/guide/apptainer.md", dir+"/bin")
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
	followPage(t, "docs/guide/apptainer.md", dir+"/bin")
}
