package cluster

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/release"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// payload returns size incompressible bytes, always the same.
func payload(size int64) io.Reader { return io.LimitReader(rand.NewChaCha8([32]byte{}), size) }

func payloadSum(size int64) string {
	h := sha256.New()
	_, _ = io.Copy(h, payload(size))
	return fmt.Sprintf("%x", h.Sum(nil))
}

// outputOf runs cmd with a timeout and returns its standard output.
func outputOf(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &stdout, &stderr, 5*time.Second
	err := cmd.Start()
	if err == nil {
		defer time.AfterFunc(bound, func() { _ = cmd.Process.Kill() }).Stop()
		err = cmd.Wait()
	}
	if err != nil {
		t.Fatalf("%v: %v\n%s%s", cmd, err, &stdout, &stderr)
	}
	return stdout.String()
}

const (
	sifPayload    = 24 << 20
	sifOwner      = 47110
	sifDefinition = `Bootstrap: scratch
%%setup
	for p in /bin/sh /usr/bin/sha256sum; do cp -L --parents $p $(ldd $p | grep -o '/[^ ]*') "$APPTAINER_ROOTFS"; done
	cp %s "$APPTAINER_ROOTFS/data"
%%environment
	export GREETING="$(echo hello)"
%%runscript
	echo "$GREETING" $(sha256sum /data)
`
)

// buildSIF has Apptainer build an image that only sifOwner can read.
func buildSIF(t *testing.T) image {
	dir, err := os.MkdirTemp("/tmp", "muster-sif-") // TMPDIR may be private
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	data, _ := io.ReadAll(payload(sifPayload))
	if err := errors.Join(os.Chmod(dir, 0o711), os.WriteFile(dir+"/data", data, 0o644),
		os.WriteFile(dir+"/app.def", fmt.Appendf(nil, sifDefinition, dir+"/data"), 0o644)); err != nil {
		t.Fatal(err)
	}
	file := dir + "/app.sif"
	tools.Apptainer(t, "build", file, dir+"/app.def")
	info, err := os.Stat(file)
	if err := errors.Join(err, os.Chown(file, sifOwner, 0), os.Chmod(file, 0o640)); err != nil {
		t.Fatal(err)
	}
	return image{ref: file, size: info.Size()}
}

// stageEverywhere stages an image completely on all nodes for a user.
func (c *cluster) stageEverywhere(job string, uid, wantCode int, i image) *control.Report {
	c.t.Helper()
	return c.stage(c.Hosts[0], wantCode, i, "--hosts", c.Names(), "--ready", "complete", "--job", job, "--uid", fmt.Sprint(uid))
}

func TestSIFOnFourNodes(t *testing.T) {
	c := newCluster(t, 4, 0)
	sif := buildSIF(t)
	c.start(lab.StartOptions{})
	sum := payloadSum(sifPayload) + " /data\n"
	runEverywhere := func(r *control.Report) {
		t.Helper()
		for i, h := range c.Hosts {
			if got := outputOf(t, h.Command("chroot", r.Hosts[i].Mount, "/.singularity.d/actions/run")); got != "hello "+sum {
				t.Errorf("%s printed %q", h.Name, got)
			}
		}
	}

	first := c.stageEverywhere("first", sifOwner, 0, sif)
	runEverywhere(first)
	copies := float64(first.Bytes.Origin) / float64(sif.size)
	t.Logf("the file was read %.4f times", copies)
	if copies < 1 || copies > 1.1 {
		t.Errorf("the file was read %.3f times, want 1 to 1.1", copies)
	}
	var received int64
	for _, h := range c.Hosts {
		n, _ := h.Counters()
		received += n
	}
	if received < 3*sif.size {
		t.Errorf("the links carried %d bytes, less than three copies of %d", received, sif.size)
	}
	for _, job := range []string{"second", "third"} {
		if r := c.stageEverywhere(job, sifOwner, 0, sif); r.Bytes.Origin > sif.size/100 {
			t.Errorf("the %s job read %d bytes of the file", job, r.Bytes.Origin)
		}
	}

	for _, ref := range []string{sif.ref, sif.ref + "@" + string(first.Digest)} {
		for _, h := range c.stageEverywhere("stranger", sifOwner+1, 4, image{ref: ref}).Hosts {
			if h.Mount != "" || !strings.Contains(h.Error, "permission denied") {
				t.Errorf("another user got mount %q and error %q on %s", h.Mount, h.Error, h.Host)
			}
		}
	}

	// The same file from a registry, on empty caches.
	tools.Apptainer(t, "push", "--no-https", sif.ref, "oras://"+c.Direct()+"/sif:latest")
	pushed := image{ref: "oras://" + lab.OriginAddr + "/sif:latest", size: sif.size}
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	muster := func(want string, args ...string) {
		t.Helper()
		if out, stderr, code, err := c.Hosts[0].Muster(ctx, args...); err != nil || code != 0 || out != want {
			t.Fatalf("muster %q: printed %q, exit code %d, %v\n%s", args, out, code, err, stderr)
		}
	}
	for _, job := range []string{"first", "second", "third"} {
		muster("", "unstage", job)
	}
	for _, h := range c.Hosts {
		if err := errors.Join(h.Stop(), h.Wipe()); err != nil {
			t.Fatal(err)
		}
	}
	c.start(lab.StartOptions{})
	runEverywhere(c.stageEverywhere("oras", sifOwner, 0, pushed))
	c.atMost(pushed, 1.1)

	for _, ref := range []string{sif.ref, pushed.ref} {
		muster("hello "+sum, "run", "--runtime=builtin", ref)
		muster("it's mine\n", "run", "--runtime=builtin", "-e", "GREETING=it's mine", ref, "sh", "-c", "echo $GREETING")
	}
}

// Agents of both versions read an image file alike, whichever resolves it.
func TestReleaseAsPeerForAnImageFile(t *testing.T) {
	c, root := newCluster(t, 2, 0), t.TempDir()
	data, _ := io.ReadAll(payload(1 << 20))
	if err := os.WriteFile(root+"/data", data, 0o644); err != nil {
		t.Fatal(err)
	}
	c.start(lab.StartOptions{Binary: release.Binary(t)}, c.Hosts[0])
	c.start(lab.StartOptions{}, c.Hosts[1])
	for _, resolver := range c.Hosts {
		var file image
		for n := 0; file.ref == "" || planner.Resolver(file.ref, []string{c.Hosts[0].Name, c.Hosts[1].Name})[0] != resolver.Name; n++ {
			file.ref = fmt.Sprintf("%s-%d.sqsh", root, n)
		}
		outputOf(t, exec.Command("mksquashfs", root, file.ref, "-noD", "-mem", "64M"))
		r := c.stageEverywhere("by-"+resolver.Name, 0, 0, file)
		for i, h := range c.Hosts {
			if got := outputOf(t, h.Command("sha256sum", r.Hosts[i].Mount+"/data")); !strings.HasPrefix(got, payloadSum(1<<20)) {
				t.Errorf("resolved by %s, on %s: %s", resolver.Name, h.Name, got)
			}
		}
	}
}

func TestModelArtifactOnFourNodes(t *testing.T) {
	size := int64(24 << 20)
	if long {
		size = 2e9
	}
	const modelPack = "application/vnd.cncf.model."
	file := func(name string, content io.Reader) images.ArtifactLayer {
		return images.ArtifactLayer{
			MediaType: modelPack + "weight.v1.raw", Annotations: map[string]string{"org.cncf.model.filepath": name}, Content: content,
		}
	}
	c, layout := newCluster(t, 4, 0), t.TempDir()
	if err := images.WriteArtifact(layout, images.ArtifactLayer{MediaType: modelPack + "config.v1+json", Content: strings.NewReader("{}")},
		file("model.safetensors", payload(size)), file("code/__init__.py", payload(0)),
		file("config.json", payload(100)), file("original/config.json", payload(100))); err != nil {
		t.Fatal(err)
	}
	ref, err := c.Push(t.Context(), "model", layout)
	if err := errors.Join(err, os.RemoveAll(layout)); err != nil {
		t.Fatal(err)
	}
	model := image{ref: ref, size: size}
	c.start(lab.StartOptions{})
	report := c.stageEverywhere("model", sifOwner, 0, model)
	want := fmt.Sprintf("%s  code/__init__.py\n%s  config.json\n%s  model.safetensors\n%[2]s  original/config.json\n",
		payloadSum(0), payloadSum(100), payloadSum(size))
	for i, h := range c.Hosts {
		list := `cd "$0" && ! touch new && find * -type f | sort | xargs sha256sum`
		if got := outputOf(t, h.Command("sh", "-c", list, report.Hosts[i].Mount)); got != want {
			t.Errorf("%s has\n%swant\n%s", h.Name, got, want)
		}
	}
	c.atMost(model, 1.1)
}

func TestSquashfsIsEvictedAndReplaced(t *testing.T) {
	c, root := newCluster(t, 3, 0), t.TempDir()
	file := image{ref: filepath.Join(t.TempDir(), "app.sqsh"), size: 12 << 20}
	write := func(size int64) {
		data, _ := io.ReadAll(payload(size))
		if err := os.WriteFile(root+"/data", data, 0o644); err != nil {
			t.Fatal(err)
		}
		outputOf(t, exec.Command("mksquashfs", root, file.ref, "-noappend", "-comp", "lzo", "-noD", "-mem", "64M"))
	}
	check := func(r *control.Report, size int64) {
		t.Helper()
		if r.Bytes.Origin < size || r.Bytes.Origin > size*11/10 {
			t.Errorf("job %s read %d bytes of a file of %d", r.Job, r.Bytes.Origin, size)
		}
		for i, h := range c.Hosts {
			if got := outputOf(t, h.Command("sha256sum", r.Hosts[i].Mount+"/data")); !strings.HasPrefix(got, payloadSum(size)) {
				t.Errorf("job %s on %s: %s", r.Job, h.Name, got)
			}
		}
	}
	write(file.size)
	c.start(lab.StartOptions{})
	c.stage(c.Hosts[0], 0, file, "--hosts", c.Names(), "--ready", "complete", "--no-mount")

	// The digest and index are still known, so the seeds read their shares of the file.
	for _, h := range c.Hosts {
		if err := errors.Join(h.Stop(), os.RemoveAll(h.Store()+"/blobs")); err != nil {
			t.Fatal(err)
		}
	}
	c.start(lab.StartOptions{})
	old := c.stageEverywhere("job", 0, 0, file)

	write(file.size / 2)
	check(old, file.size)
	if r := c.stageEverywhere("job", 0, 0, file); r.Digest != old.Digest {
		t.Errorf("the job's image changed from %s to %s", old.Digest, r.Digest)
	}
	revised, err := c.Hosts[0].Agent().Stage(t.Context(), control.StageRequest{
		Job: "job", Revision: "2", Image: file.ref, Hosts: strings.Split(c.Names(), ","), Ready: control.Complete, Timeout: bound,
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	check(revised, file.size/2)
}

// Agents of both versions give a directory the same digest and content, also with a sparse file, whichever resolves it.
func TestReleaseAsPeerForADirectory(t *testing.T) {
	c := newCluster(t, 2, 0)
	c.start(lab.StartOptions{Binary: release.Binary(t)}, c.Hosts[0])
	c.start(lab.StartOptions{}, c.Hosts[1])
	top, err := os.MkdirTemp("", "muster-directory-")
	if err := errors.Join(err, os.Chmod(top, 0o755)); err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(top)
	for _, resolver := range c.Hosts {
		var dir image
		for n := 0; dir.ref == "" || planner.Resolver(dir.ref, []string{c.Hosts[0].Name, c.Hosts[1].Name})[0] != resolver.Name; n++ {
			dir.ref = fmt.Sprint(top, "/", n)
		}
		outputOf(t, exec.Command("sh", "-ec", `mkdir $0; cd $0; echo a >a; echo b >b; touch -d @1 b`, dir.ref))
		pin := c.stage(c.Hosts[0], 0, dir, "--job", "old", "--no-mount").Digest
		c.stage(c.Hosts[1], 0, image{ref: dir.ref + "@" + string(pin)}, "--job", "pinned", "--no-mount")
		for i, change := range []string{"true", "truncate -s 4M $0/a"} {
			outputOf(t, exec.Command("sh", "-c", change, dir.ref))
			for k, h := range c.stageEverywhere(fmt.Sprint(resolver.Name, "-", i), 0, 0, dir).Hosts {
				outputOf(t, c.Hosts[k].Command("diff", "-r", dir.ref, h.Mount))
			}
		}
	}
}
