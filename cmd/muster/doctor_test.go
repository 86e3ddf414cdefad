package main

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/doctor"
	"github.com/muster-hpc/muster/tests/images"
)

// TestDoctor has muster look at hosts that are broken in one way each. The breaking happens in a mount namespace that ends with the test.
func TestDoctor(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	reg, ref := c.pushed()
	config := c.dir + "/agent.yaml" // so that the host is to have an agent
	if err := os.WriteFile(config, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct {
		name, breaking string
		what, level    string
		text           string
		args           []string
	}{
		{"nothing", "", "fuse", "ok", "can be mounted", nil},
		{"no device", "mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3", "fuse", "fail", "no such file", nil},
		{"a device for root only", "mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && mknod -m 600 /dev/fuse c 10 229", "fuse", "warn", "only root", nil},
		{"a container without rights", "drop", "fuse", "fail", "not permitted", nil},
		{"an old kernel", "export MUSTER_FUSE_COMPAT=5.14", "copies", "note", "this kernel does not support FUSE passthrough", nil},
		{"a store on an overlay", "mkdir up work && mount -t tmpfs none up && mkdir up/a up/b && mount -t overlay none -o lowerdir=/usr/lib,upperdir=up/a,workdir=up/b work", "copies", "warn", "stacked", []string{"--store-dir", "work"}},
		{"a full disk", "mkdir full && mount -t tmpfs -o size=1m none full", "store", "fail", "full", []string{"--store-dir", "full/store"}},
		{"no files left", "mkdir none && mount -t tmpfs -o size=1g,nr_inodes=1 none none", "store", "fail", "0 files left", []string{"--store-dir", "none/store"}},
		{"no agent", "", "agent", "fail", "no agent answers", nil},
		{"no mtab", "cp -a /etc etc && rm etc/mtab && mount --bind etc /etc", "umount", "warn", "cannot unmount", nil},
		{"no keys", "", "keys", "fail", "no such file", nil},
		{"an interface that is not there", "", "network", "fail", "eth77", []string{"--network-control", "eth77"}},
		{"a registry that nothing leads to", "true", "registry", "fail", "10.255.255.1", []string{"10.255.255.1:5000/a:1"}},
		{"a registry that the agent may not ask", "", "registry", "fail", "agent.registry-networks", []string{ref}},
		{"a registry that no image may come from", "", "registry", "fail", "agent.registries", []string{"--agent-registries", "ghcr.io", ref}},
		{"a registry", "", "registry", "ok", "answers", []string{"--agent-registry-networks", "127.0.0.0/8", ref}},
		{"no image", "", "registry", "note", "no registry was checked", nil},
	} {
		t.Run(x.name, func(t *testing.T) {
			reg.Clear()
			cmd := c.command(append([]string{"doctor", "--json", "--agent-socket", c.dir + "/none.sock", "--cluster-keys", c.dir + "/none", "--config", config}, x.args...)...)
			enter := []string{"unshare", "-mn", "sh", "-c", "ip link set lo up && " + x.breaking + ` && exec "$@"`, "sh"}
			if x.breaking == "" {
				enter = nil
			}
			if x.breaking == "drop" {
				enter = []string{"setpriv", "--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin"}
			}
			if enter != nil {
				cmd.Path, _ = exec.LookPath(enter[0])
				exe, err := os.Executable()
				if err != nil {
					t.Fatal(err)
				}
				cmd.Args = slices.Concat(enter, []string{exe}, cmd.Args[1:])
			}
			cmd.Dir = t.TempDir()
			out, err := cmd.Output()
			var exit *exec.ExitError
			if !errors.As(err, &exit) || exit.ExitCode() != exitOther { // without an agent something always fails
				t.Errorf("%v", err)
			}
			var all doctor.Report
			if err := json.Unmarshal(out, &all); err != nil {
				t.Fatalf("%v: %s", err, out)
			}
			found := false
			for _, f := range all {
				if f.Level != "ok" && f.Remedy == "" {
					t.Errorf("no remedy: %+v", f)
				}
				found = found || f.What == x.what && f.Level == x.level && strings.Contains(f.Text+f.Remedy, x.text)
			}
			if !found {
				t.Errorf("no %s %s %q in %s", x.level, x.what, x.text, out)
			}
		})
	}
}

// A host that is to have no agent is not ill without one.
func TestDoctorWithoutAgent(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	out, err := c.command("doctor", "--json", "--agent-socket", c.dir+"/none.sock", "--cluster-keys", c.dir+"/none").Output()
	if err != nil || !strings.Contains(string(out), "this node has no agent") {
		t.Errorf("%v: %s", err, out)
	}
}
