// Package kernels boots Debian's kernels under qemu's software emulation, and uses muster in them as an ordinary user.
// 'make e2e-kernels' runs it. A guest has busybox, muster and a small image in its initramfs. Only those of the NFS
// site have a network device, which leads to each other and nowhere else.
package kernels

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// A guest is a machine to boot.
type guest struct {
	name    string // in tests/setup-tools
	arch    string
	cmdline string // rootfs, cgroups and role are for testdata/init
	disk    bool   // has ext4 on /var/tmp
	want    results
}

// results are regular expressions for the outputs of testdata/checks, by name.
type results map[string]string

const (
	changed = "/opt/b2/file" // all that is left below /opt
	healthy = "ok userns ok overlay"
)

var guests = []guest{
	{name: "linux-5.10", arch: "amd64", cmdline: "rootfs=initramfs", want: results{
		"kernel": `5\.10 4`, "root": "rootfs",
		"run-change": "refused", "step-prepared": "refused",
		"step-change": "told: .* the image is read-only.* refused",
		"step-named":  `(failed: .* needs Linux 5\.11.*){2}`,
		"doctor":      "ok userns warn overlay",
	}},
	{name: "linux-6.1", arch: "amd64", cmdline: "rootfs=tmpfs", disk: true, want: results{
		"kernel": `6\.1 4`, "root": "tmpfs",
		"killed-run":      "1 0",
		"diskless-step":   "told: .* cannot be removed or moved.* refused",
		"diskless-doctor": "ok userns warn overlay",
	}},
	{name: "linux-6.12", arch: "amd64", cmdline: "rootfs=overlay cgroups=v2 cgroup_no_v1=all", want: results{
		"kernel": `6\.12 4`, "root": "overlay",
		"doctor": healthy + " note named",
	}},
	{name: "linux-arm64-16k", arch: "arm64", cmdline: "rootfs=initramfs cgroups=v2", want: results{
		"kernel": `6\.12 16`, "root": "rootfs",
	}},
}

func needsQEMU(t *testing.T) {
	if os.Getenv("MUSTER_KERNELS") == "" {
		t.Skip("needs qemu and several minutes: run 'make e2e-kernels'")
	}
}

func TestKernels(t *testing.T) {
	needsQEMU(t)
	data := make([]byte, 3<<20+12345) // ends within a page
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	sum := fmt.Sprintf("%.8x", sha256.Sum256(data))
	for _, g := range guests {
		t.Run(g.name, func(t *testing.T) {
			want := results{
				"mount": sum, "run": sum, "rank": sum, "step": sum,
				"run-bind": "bound", "run-entry": "bound",
				"run-change": changed, "run-as-root": changed, "step-change": changed, "step-prepared": changed,
				"step-named": "kept", "doctor": healthy, "leftovers": "",
			}
			maps.Copy(want, g.want)
			console := run(t, g.command(t, initramfs(t, g.root(t, data)))...)
			got := results{}
			for _, m := range regexp.MustCompile(`(?m)^RESULT (\S+):(.*)$`).FindAllStringSubmatch(console, -1) {
				got[m[1]] = strings.TrimSpace(m[2])
			}
			for _, name := range slices.Sorted(maps.Keys(want)) {
				if text, ran := got[name]; !ran || !regexp.MustCompile("^(?:"+want[name]+")$").MatchString(text) {
					t.Errorf("%s (ran: %v) gave %q, want %q", name, ran, text, want[name])
				}
			}
			if t.Failed() {
				t.Log(console)
			}
		})
	}
}

// root returns a directory with the guest's files. Its image, an OCI layout and a squashfs file, has data in /data.
func (g guest) root(t *testing.T, data []byte) string {
	dir := t.TempDir()
	root := filepath.Join(dir, "root")
	run(t, "cp", "-a", tools.Dir(t, g.name)+"/root", root)
	for _, program := range []string{"muster", "step"} {
		run(t, "env", "GOARCH="+g.arch, "CGO_ENABLED=0", "go", "build", "-trimpath", "-ldflags", "-s -w",
			"-o", root+"/bin/"+program, "../../cmd/"+program)
	}
	busybox, err := os.ReadFile(root + "/bin/busybox")
	if err != nil {
		t.Fatal(err)
	}
	program := images.File("bin/busybox", string(busybox))
	program.Mode = 0o755
	entries := []images.Entry{
		program, images.File("data", string(data)), images.File("opt/pkg/sub/file", "old"), images.File("opt/b/file", "b"),
		images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\n"), images.File("etc/group", "root:x:0:\n"),
		images.Dir("dev"), images.Dir("proc"), images.Dir("sys"), images.Dir("tmp"),
	}
	for _, applet := range strings.Fields("sh cat cut find mkdir mv rm sha256sum sleep true") {
		entries = append(entries, images.Symlink("bin/"+applet, "busybox"))
	}
	image := images.Image{Layers: []images.Blob{images.Layer(entries...)}, Platform: images.Platform{OS: "linux", Architecture: g.arch}}
	if err := images.WriteImage(root+"/guest/layout", image); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/image.tar", images.Tar(entries...), 0o644); err != nil {
		t.Fatal(err)
	}
	run(t, "sh", "-ec", `cp testdata/* "$0/guest"; cd "$0"; mv guest/init .
		mksquashfs - guest/image.sqsh -tar -quiet -no-progress -root-mode 755 <../image.tar
		mkdir -p etc
		printf 'root:x:0:0::/run:/bin/sh\nuser:x:1000:1000::/home/user:/bin/sh\n' >etc/passwd
		printf 'root:x:0:\nuser:x:1000:\n' >etc/group
		echo '127.0.0.1 localhost guest' >etc/hosts`, root)
	return root
}

func initramfs(t *testing.T, root string) string {
	run(t, "sh", "-ec", `cd "$0"; chmod -R a+rX .; chmod 755 init
		find . | cpio --quiet -o -H newc -R 0:0 >../initramfs`, root)
	return filepath.Join(root, "../initramfs")
}

// command returns the command that boots the guest, with the console on its standard input and output.
func (g guest) command(t *testing.T, initramfs string) []string {
	qemu := map[string]string{
		"amd64": "qemu-system-x86_64 -cpu qemu64",
		"arm64": "qemu-system-aarch64 -machine virt -cpu neoverse-n1", // has 16 KiB pages
	}[g.arch]
	console := map[string]string{"amd64": "ttyS0", "arm64": "ttyAMA0"}[g.arch]
	args := append(strings.Fields(qemu+" -accel tcg -m 1024 -smp 1 -nodefaults -nic none -display none -serial stdio -no-reboot"),
		"-kernel", tools.Dir(t, g.name)+"/vmlinuz", "-initrd", initramfs,
		"-append", "console="+console+" quiet loglevel=1 panic=-1 "+g.cmdline)
	if g.disk {
		disk := filepath.Join(t.TempDir(), "disk")
		run(t, "mkfs.ext4", "-q", disk, "2G")
		args = append(args, "-drive", "if=none,id=disk,format=raw,cache=unsafe,file="+disk, "-device", "nvme,serial=1,drive=disk")
	}
	return args
}

func run(t *testing.T, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute) // the first build for arm64 is slow
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.WaitDelay = 5 * time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
	return strings.ReplaceAll(string(out), "\r", "")
}
