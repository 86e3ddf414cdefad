package main

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// What install changes is there, and after --undo every file is as it was, and no other.
func TestInstallRuntimes(t *testing.T) {
	dir := t.TempDir()
	certs := filepath.Join(dir, "certs.d")
	const config = "version = 2\nroot = %q\n[grpc]\naddress = %q\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  config_path = %q"
	for name, text := range map[string]string{
		"containerd/config.toml":        fmt.Sprintf(config, dir+"/root", dir+"/sock", certs),
		"certs.d/ghcr.io/hosts.toml":    "server = \"https://ghcr.io\"\n[host.\"https://site\"]\n",
		"docker/daemon.json":            "{\n  \"data-root\": \"/x\"\n}\n",
		"containers/registries.conf":    "unqualified-search-registries = [\"docker.io\"]\n",
		"containers/conf.d/site.conf":   "[[registry]]\nlocation = \"quay.io\"\n",
		"containers/conf.d/unread.text": "",
	} {
		file := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, []byte(text), 0o640); err != nil {
			t.Fatal(err)
		}
	}
	files := func() map[string]string {
		all := map[string]string{}
		err := filepath.Walk(dir, func(path string, st os.FileInfo, err error) error {
			if err == nil && st.Mode().Type() == os.ModeSymlink {
				all[path], err = os.Readlink(path)
			} else if err == nil && !st.IsDir() {
				var b []byte
				b, err = os.ReadFile(path)
				all[path] = fmt.Sprint(st.Mode(), " ", string(b))
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		return all
	}
	install := func(args ...string) string {
		t.Helper()
		cmd := exec.Command(os.Args[0], append([]string{"install"}, args...)...)
		cmd.Env = append(os.Environ(), mainEnv+"=1", "MUSTER_MIRROR_LISTEN=127.0.0.1:746", "MUSTER_STORE_DIR="+dir+"/store")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("install %q: %v\n%s", args, err, out)
		}
		return string(out)
	}
	before := files()
	for _, tt := range []struct {
		args []string
		want []string // in the output
		at   []string // files that name the mirror then
	}{
		{[]string{"containerd", "--conf", dir + "/containerd/config.toml", "--snapshotter"}, []string{"systemctl restart containerd"}, []string{"certs.d/ghcr.io/hosts.toml", "certs.d/_default/hosts.toml"}},
		{[]string{"containerd", "--conf", dir + "/containerd/config.toml", "--mirrors-only"}, nil, []string{"certs.d/ghcr.io/hosts.toml", "certs.d/_default/hosts.toml"}},
		{[]string{"podman", "--conf", dir + "/containers/conf.d/50-muster.conf"}, []string{"quay.io is configured already"}, []string{"containers/conf.d/50-muster.conf"}},
		{[]string{"docker", "--conf", dir + "/docker/daemon.json"}, []string{"systemctl reload docker"}, []string{"docker/daemon.json"}},
	} {
		if out := install(append(tt.args, "--dry-run")...); !strings.Contains(out, "written") || !maps.Equal(files(), before) {
			t.Errorf("%q: a dry run changes files, or does not tell:\n%s", tt.args, out)
		}
		first := install(tt.args...)
		for _, w := range tt.want {
			if !strings.Contains(first, w) {
				t.Errorf("%q does not say %q:\n%s", tt.args, w, first)
			}
		}
		install(tt.args...) // changes nothing more
		now := files()
		for _, f := range tt.at {
			if !strings.Contains(now[filepath.Join(dir, f)], "127.0.0.1:746") {
				t.Errorf("%q: %s does not name the mirror", tt.args, f)
			}
		}
		out := install(append(tt.args, "--undo")...)
		if after := files(); !maps.Equal(after, before) {
			t.Errorf("%q: after --undo (%s)\n%q\nbefore\n%q", tt.args, out, after, before)
		}
	}
}
