package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/e2e/compare"
)

// TestSquashfsEqualsMount mounts images as one squashfs file and holds what its readers make of it, the kernel for root and
// squashfuse for others, against the mounted tree: names, modes, owners, times, link counts, xattrs and content.
func TestSquashfsEqualsMount(t *testing.T) {
	for _, c := range []struct {
		name string
		user uint32
	}{{"gzip", 0}, {"torture", 0}, {"zstd-chunked-podman", 0}, {"estargz-50k", 0}, {"escape", somebody}} {
		if !long && c.name == "estargz-50k" {
			continue // package squash has long directories
		}
		t.Run(c.name+map[bool]string{true: "/image", false: "/user"}[c.user == 0], func(t *testing.T) {
			t.Parallel()
			h := newHost(t, c.user)
			want := h.walk(h.mount(image(t, c.name), "--raw"))
			got := h.walk(h.readSquashfs(h.squashfs(image(t, c.name), "--raw")))
			report(t, compare.Diff(got, asSquashfs(want), compare.DiffOptions{}))
		})
	}
}

// asSquashfs is a listing without what squashfs cannot say.
func asSquashfs(l compare.Listing) compare.Listing {
	for i := range l {
		e := &l[i]
		e.Sec, e.Nsec = max(0, min(e.Sec, 1<<32-1)), 0
		var known []compare.Xattr
		for _, x := range e.Xattrs {
			if !strings.HasPrefix(x.Name, "system.") {
				known = append(known, x)
			}
		}
		e.Xattrs = known
	}
	return l
}

// squashfs mounts an image as a squashfs file until the test ends.
func (h *host) squashfs(ref string, flags ...string) string {
	h.t.Helper()
	return filepath.Join(h.mount(ref, append(flags, "--squashfs")...), "image.sqsh")
}

// readSquashfs mounts the file system in a squashfs file until the test ends: the kernel's way for root, squashfuse for others.
func (h *host) readSquashfs(file string) string {
	h.t.Helper()
	dir := h.newDir()
	mount, umount := exec.Command("squashfuse_ll", file, dir), exec.Command("fusermount3", "-u", dir)
	if h.user == 0 {
		mount, umount = exec.Command("mount", "-t", "squashfs", "-o", "loop,ro", file, dir), exec.Command("umount", dir)
	}
	h.t.Cleanup(func() {
		if !isMounted(dir) {
			return
		}
		if out, err := h.as(umount).CombinedOutput(); err != nil {
			h.t.Errorf("%v: %v: %s", umount.Args, err, out)
		}
	})
	mount.Env = append(os.Environ(), "TMPDIR="+h.tmp)
	if out, err := h.as(mount).CombinedOutput(); err != nil {
		h.t.Fatalf("%v: %v: %s", mount.Args, err, out)
	}
	return dir
}

// TestSquashfsImporter speaks pyxis's importer protocol on a host without an agent, as the user: an absolute path alone on standard output, release as often
// as one likes, and nothing left, also of a get that was killed at any moment.
func TestSquashfsImporter(t *testing.T) {
	h := newHost(t, somebody)
	h.env = []string{"SLURM_JOB_ID=17", "SLURM_STEP_ID=0", "MUSTER_AGENT_SOCKET=" + filepath.Join(h.dir, "none")}
	uri := "docker://me@" + strings.Replace(image(t, "escape"), "/", "#", 1)
	first := h.must("importer", "get", uri).stdout
	if again := h.must("importer", "get", uri).stdout; again != first || !filepath.IsAbs(first) || strings.Count(first, "\n") != 1 {
		t.Errorf("%q, and again %q", first, again)
	}
	dir := h.readSquashfs(strings.TrimSpace(first))
	if b, err := h.readFile(dir + "/bin/say"); err != nil || len(b) != len(say()) {
		t.Errorf("%d bytes, %v", len(b), err)
	}
	h.sh("fusermount3 -u " + dir)
	h.must("importer", "release")
	h.must("importer", "release")
	h.clean("release")

	random := rand.New(rand.NewPCG(3, 3))
	for i := range 6 {
		r := h.start("importer", "get", uri)
		time.Sleep(time.Duration(random.IntN(200)) * time.Millisecond)
		r.Process.Kill()
		r.end(t)
		h.must("importer", "release")
		h.processesGone(fmt.Sprintf("get %d, killed, and release", i))
	}
	if r := h.muster("importer", "get", "dockerd://x"); r.code != 2 || r.stdout != "" {
		t.Errorf("what is no URI: code %d, %q", r.code, r.stdout)
	}
	h.must("cache", "gc")
}

// TestSquashfsWaysIn runs the lines of docs/reference/mounts.md whose runtimes Debian has, as they stand there but for names.
func TestSquashfsWaysIn(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/mounts.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, user := range []uint32{0, somebody} {
		h := newHost(t, user)
		ref := indexed(t, "debian-python")
		names := strings.NewReplacer("/tmp/tree", h.mount(ref), "/tmp/file/image.sqsh", h.squashfs(ref), "/tmp/mnt", h.newDir(), " /mnt", " "+h.newDir())
		ran := 0
		podman, err := os.MkdirTemp("/tmp", "p") // it refuses long paths
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(podman)
		for line := range strings.Lines(string(page)) {
			if !strings.HasPrefix(line, "    ") {
				continue
			}
			command := strings.TrimSpace(names.Replace(line))
			runtime, _, _ := strings.Cut(command, " ")
			dir := command[strings.LastIndexByte(command, ' ')+1:]
			switch {
			case runtime == "ch-run" && user != 0:
				command = "USER=somebody TMPDIR=/tmp " + command // it writes a passwd file there, and the tests' own is root's
			case runtime == "squashfuse" && user != 0:
				command += ` && ls ` + dir + `/usr/bin/perl && fusermount3 -u ` + dir + ` && echo hello`
			case runtime == "mount" && user == 0:
				command += ` && ls ` + dir + `/usr/bin/perl && umount ` + dir + ` && echo hello`
			case runtime == "podman" && user == 0: // with notes of its own, on machines that allow little
				command = strings.Replace(command, " run ", fmt.Sprintf(" --root %[1]s/r --runroot %[1]s/u --tmpdir %[1]s/t run --runtime runc --network none "+
					"--ulimit nofile=1024:1024 --ulimit nproc=1000:1000 ", podman), 1)
			default:
				continue
			}
			ran++
			if out, err := h.sh(command); err != nil || !strings.HasSuffix(out, "hello\n") {
				t.Errorf("%s: %v: %s", command, err, out)
			}
		}
		if want := map[uint32]int{0: 2, somebody: 3}[user]; ran != want {
			t.Errorf("user %d: %d lines ran, want %d", user, ran, want)
		}
	}
}

// TestSquashfsServerKilled reads through the kernel's squashfs while the server below is killed before each file.
func TestSquashfsServerKilled(t *testing.T) {
	h := newHost(t, 0)
	dir := h.readSquashfs(h.squashfs(big(t, 2)))
	for n := range 4 { // its parent lives, and five deaths in vain would end the mount
		killed := false
		for _, pid := range processesWith(h.store) {
			killed = strings.HasPrefix(commandLine(pid), "muster-mountd server") && unix.Kill(pid, unix.SIGKILL) == nil || killed
		}
		if b, err := os.ReadFile(fmt.Sprintf("%s/data/%d", dir, n)); err != nil || !bytes.Equal(b, bigBody(2, n)) || !killed {
			t.Fatalf("file %d: %d bytes, %v; a server was killed: %v", n, len(b), err, killed)
		}
	}
}
