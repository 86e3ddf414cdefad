package compat

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

const (
	samplesDir = "testdata/samples"
	// sampleRegistry is part of the names that the samples have stored. It exists only in a sample's network namespace.
	sampleRegistry = "127.0.0.1:5000"
	// maxMetadata bounds the blobs that a start may fetch if its layers are cached. Each large layer has several times as much.
	maxMetadata = 64 << 10
)

// What each earlier release has stored opens with this tree. See the README of the samples.
func TestSamples(t *testing.T) {
	if testing.Short() || os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	current := currentBinary(t)
	for _, script := range must(filepath.Glob(samplesDir + "/[0-9a-f]*.sh")) {
		commit := strings.TrimSuffix(filepath.Base(script), ".sh")
		t.Run(commit, func(t *testing.T) {
			if builds := os.Getenv("MUSTER_SAMPLE_BUILDS"); builds != "" {
				t.Run("write", func(t *testing.T) { writeSample(t, commit, filepath.Join(builds, commit, "muster")) })
			}
			t.Run("open", func(t *testing.T) {
				n := sampleNode{t, commit, t.TempDir()}
				// With --touch, the files do not age.
				output(t, "tar", "-xf", n.archive(), "-C", n.dir, "--touch", "--xattrs", "--xattrs-include=user.*")
				proxy := n.startRegistry()
				n.call(current, "open_cached")
				if fetched := proxy.Bytes(registry.Match{Kind: registry.Blob}); fetched > maxMetadata {
					t.Errorf("the registry has sent %d bytes of images that were cached", fetched)
				}
				n.call(current, "open_others")
			})
		})
	}
}

// A sampleNode is a directory that a sample's script sees as /srv.
type sampleNode struct {
	t           *testing.T
	commit, dir string
}

func (n sampleNode) archive() string { return filepath.Join(samplesDir, n.commit+".tar.zst") }

// startRegistry moves the calling goroutine, and so the commands that it starts, to a new network namespace with a registry.
func (n sampleNode) startRegistry() *registry.Proxy {
	runtime.LockOSThread() // never unlocked, so the thread ends with the test
	must(0, unix.Unshare(unix.CLONE_NEWNET))
	output(n.t, "ip", "link", "set", "lo", "up")
	handler := must(registry.NewHandler(n.dir+"/registry", registry.Options{Referrers: true}))
	proxy := must(registry.StartProxyAt(sampleRegistry, handler))
	n.t.Cleanup(func() { _ = proxy.Close() })
	return proxy
}

// call runs a function of the sample's script. Its mounts and processes end with it.
func (n sampleNode) call(binary, function string) {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc",
		"bash", "-c", `. ./node.sh "$1" "$2"; . "./$0.sh"; cd; set -x; $3`, n.commit, n.dir, binary, function)
	cmd.Dir, cmd.WaitDelay = samplesDir, 10*time.Second
	cmd.Env = []string{
		"PATH=/usr/bin:/bin:/usr/sbin:/sbin", "REG=" + sampleRegistry, "LC_ALL=C",
		"TEST_PROGRAM=" + must(os.Executable()), "APPTAINER_BIN=" + tools.Dir(n.t, "apptainer") + "/bin",
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		log, _ := os.ReadFile(n.dir + "/run/agent.log")
		n.t.Fatalf("%s: %v\n%s\nagent:\n%s", function, err, out, log)
	}
}

// writeSample replaces a sample with what a build of its commit stores.
func writeSample(t *testing.T, commit, binary string) {
	n := sampleNode{t, commit, t.TempDir()}
	n.pushImages()
	output(t, "install", "-D", "../../costmodel/testdata/pull_events.csv", n.dir+"/run/pull_events.csv")
	n.startRegistry()
	n.call(binary, "write")
	output(t, "tar", "-cf", n.archive(), "-C", n.dir, "--use-compress-program=zstd -19", "--sparse", "--xattrs", "--xattrs-include=user.*",
		"--sort=name", "--numeric-owner", "--exclude=./run", "--exclude=./bin", ".")
}

// pushImages fills the registry with the images that the samples' scripts use. Their layers are large enough to be read lazily,
// and shrink to a few kilobytes in the archive.
func (n sampleNode) pushImages() {
	content := func(name string, size int) string {
		var b bytes.Buffer
		for b.Len() < size {
			fmt.Fprintf(&b, "%s at %d\n%s", name, b.Len(), make([]byte, 256<<10))
		}
		return b.String()
	}
	layer := func(changed string) images.Blob {
		archive := images.Tar(images.File("data/first", content("first", 3<<20)), images.File("data/changed", changed),
			images.File("data/last", content("last", 2<<20)))
		return images.NewLayer(images.MediaLayerGzip, images.GzipStored(archive), archive)
	}
	// Containers get their programs from the host's /usr.
	base := images.Layer(images.Dir("usr"), images.Symlink("bin", "usr/bin"), images.Symlink("lib", "usr/lib"), images.Symlink("lib64", "usr/lib64"))
	layouts := map[string]string{"app:1": n.t.TempDir(), "app:2": n.t.TempDir(), "model:1": n.t.TempDir()}
	must(0, images.WriteLayout(layouts["app:1"], base, layer("version 1\n")))
	must(0, images.WriteLayout(layouts["app:2"], base, layer("version 2\n")))
	must(0, images.WriteArtifact(layouts["model:1"],
		images.ArtifactLayer{MediaType: "application/vnd.cncf.model.config.v1+json", Content: strings.NewReader("{}")},
		images.ArtifactLayer{
			MediaType: "application/vnd.cncf.model.weight.v1.raw", Annotations: map[string]string{"org.cncf.model.filepath": "data/weights"},
			Content: strings.NewReader(content("weights", 8<<20)),
		}))
	server := must(registry.Start(n.dir+"/registry", registry.Options{Referrers: true}))
	defer server.Close()
	for name, layout := range layouts {
		must(registry.Push(n.t.Context(), server.Addr+"/"+name, layout, ""))
	}
}
