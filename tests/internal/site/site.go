// Package site lets a test act as an administrator on lab hosts: each gets its own writable system directories, so
// that muster can be installed and set up with its default paths. A script stands in for systemctl.
package site

import (
	"context"
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// Top is the checkout, seen from a package two levels below tests.
const Top = "../../.."

//go:embed systemctl.sh
var systemctl string

// Isolate gives a host an empty /run, and private copies of root's /etc, /var/lib, /var/log and /usr and of the
// directories in more. root is a Debian root directory, or "" for this machine's. The host's agent.yaml only allows
// plain HTTP for the lab's registry.
func Isolate(h *lab.Host, root string, more ...string) error {
	const script = `set -e; umask 022
host=$1 root=$2 registry=$3; shift 3
mount -t tmpfs -o mode=755 run /run
for dir in /etc /var/lib /var/log /usr "$@"; do
	layer=$(mktemp -d -p /run); mkdir $layer/upper $layer/work
	mount -t overlay -o "lowerdir=$root$dir,upperdir=$layer/upper,workdir=$layer/work" overlay "$dir"
done
rm -rf /etc/muster /usr/lib/muster /var/lib/muster-ca /usr/bin/systemctl
mkdir -p /run/systemd/system /etc/muster /var/lib/muster "$host/store"
mount --bind "$host/store" /var/lib/muster
ln -s "$host" /run/lab
touch /etc/hosts
echo "origin: {plain-http: ['$registry']}" >/etc/muster/agent.yaml
cat >/usr/bin/systemctl; chmod 755 /usr/bin/systemctl`
	cmd := h.Command("sh", append([]string{"-c", script, "sh", h.Dir, root, lab.OriginAddr}, more...)...)
	cmd.Stdin = strings.NewReader(systemctl)
	if out, err := Output(cmd); err != nil {
		return fmt.Errorf("isolate %s: %w: %s", h.Name, err, out)
	}
	return nil
}

// Output is cmd.CombinedOutput with a timeout.
func Output(cmd *exec.Cmd) (string, error) {
	var out strings.Builder
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &out, 10*time.Second
	if err := cmd.Start(); err != nil {
		return "", err
	}
	defer time.AfterFunc(3*time.Minute, func() { _ = cmd.Process.Kill() }).Stop()
	err := cmd.Wait()
	return out.String(), err
}

// Make runs make in the checkout.
func Make(t testing.TB, args ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "make", append([]string{"-C", Top}, args...)...)
	cmd.WaitDelay = time.Second
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("make %q: %v\n%s", args, err, out)
	}
}

var reCommand = regexp.MustCompile(`(?m)^(controller|node|login)[#$] (.*)$`)

// QuickStart returns the three commands of the section "Quick start" in a page of the manual, with image in place of
// the example's.
func QuickStart(t testing.TB, page, image string) (controller, node, job string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(Top, "docs", page))
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "\n## Quick start\n")
	section, _, _ = strings.Cut(section, "\n## ")
	m := reCommand.FindAllStringSubmatch(strings.ReplaceAll(section, "python:3.12", image), -1)
	if len(m) != 3 || m[0][1] != "controller" || m[1][1] != "node" || !strings.Contains(m[2][2], image) {
		t.Fatalf("%s: want a command for the controller, one for nodes and a job in python:3.12, got %q", page, m)
	}
	return m[0][2], m[1][2], m[2][2]
}

// GuideJobs returns the guide's commands that start with launcher, each with the lines of its output. They have image in
// place of the example's.
func GuideJobs(t testing.TB, launcher, image string) map[string][]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(Top, "docs", "guide", "jobs.md"))
	if err != nil {
		t.Fatal(err)
	}
	session := regexp.MustCompile(`(?m)^login\$ (` + launcher + " .*)\n([^`]*)\n```")
	jobs := map[string][]string{}
	for _, m := range session.FindAllStringSubmatch(string(text), -1) {
		before, after, ok := strings.Cut(m[1], "ghcr.io/org/app:1.2")
		if !ok {
			t.Fatalf("the guide's job has an unknown image: %s", m[1])
		}
		jobs[before+image+after] = strings.Split(m[2], "\n")
	}
	if len(jobs) == 0 {
		t.Fatalf("the guide has no job for %s", launcher)
	}
	return jobs
}
