package runtimes

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/pelletier/go-toml/v2"
)

const (
	at   = "127.0.0.1:746"
	sock = "/run/muster/agent.sock"
)

// defaultConfig is what Debian's containerd writes as its default configuration.
func defaultConfig(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs containerd")
	}
	out, err := exec.Command("containerd", "config", "default").Output()
	if err != nil {
		t.Fatalf("%v: tests/setup installs containerd", err)
	}
	return string(out)
}

func TestContainerd(t *testing.T) {
	tests := []struct {
		name, text string
		version    int64 // of a new file
		certs      string
		want       []string // each in the result
		notes      int
	}{
		{"new, containerd 1", "", 2, CertsDir, []string{"version = 2", `[plugins."io.containerd.grpc.v1.cri".registry]`, `config_path = "/etc/containerd/certs.d"`}, 0},
		{"new, containerd 2", "", 3, CertsDir, []string{"version = 3", `[plugins."io.containerd.cri.v1.images".registry]`, `enable_remote_snapshot_annotations = "true"`}, 0},
		{"default", defaultConfig(t), 0, CertsDir, []string{`config_path = "/etc/containerd/certs.d" # muster: was       config_path = ""`, `snapshotter = "muster"`, "disable_snapshot_annotations = false"}, 0},
		{"no new line at the end", "version = 2\nroot = \"/x\"", 0, CertsDir, []string{"root = \"/x\"\n"}, 0},
		{"a table at the end", "version = 3\n[plugins.\"io.containerd.cri.v1.images\".registry]", 0, CertsDir, []string{`config_path = "/etc/containerd/certs.d"`}, 0},
		{"a directory of the site's", "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]\n  config_path = '/srv/certs' # ours\n", 0, "/srv/certs", []string{"# ours"}, 0},
		{"two directories", "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '/etc/containerd/certs.d:/etc/docker/certs.d'\n", 0, CertsDir, nil, 0},
		{"version 4", "version = 4\n", 3, CertsDir, []string{`[plugins."io.containerd.cri.v1.images"]`, `root = "/var/lib/muster/state/containerd"`}, 0},
		{"version 1", "version = 1\n", 2, CertsDir, []string{"[plugins.cri.registry]", "[plugins.cri.containerd]"}, 0},
		{"no version", "# nothing\n", 2, CertsDir, []string{"[plugins.cri.containerd]"}, 0},
		{"no version, but newer tables", "[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/c'\n", 3, "/c", []string{`"io.containerd.cri.v1.images"]`}, 0},
		{"BOM and CRLF", "\ufeffversion = 2\r\n[plugins.'io.containerd.grpc.v1.cri'.containerd]\r\nsnapshotter = 'native'\r\n", 2, CertsDir, []string{`snapshotter = "muster"`}, 0},
		{"credentials", "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry.configs.r.auth]\nusername = 'u'\n", 2, CertsDir, []string{"config_path"}, 0},
		{"mirrors as they were", "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors.\"docker.io\"]\nendpoint = [\"https://m\"]\n", 0, CertsDir, []string{"https://m"}, 1},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c := Containerd{Version: tt.version, Socket: sock, Snapshotter: true, Root: "/var/lib/muster/state/containerd"}
			got, certs, notes, err := setOne(c, tt.text)
			if err != nil || certs != tt.certs || len(notes) != tt.notes {
				t.Fatalf("%q %q %v", certs, notes, err)
			}
			for _, w := range append(tt.want, `address = "`+sock+`"`) {
				if !strings.Contains(got, w) {
					t.Errorf("lacks %q:\n%s", w, got)
				}
			}
			if again, _, _, err := setOne(c, got); err != nil || again != got {
				t.Errorf("a second time: %v\n%s", err, again)
			}
			if config, err := c.Read([]string{got}); err != nil || len(config.Findings()) != 0 {
				t.Errorf("%v, findings: %+v", err, config.Findings())
			}
			if back := Undo(got); back != tt.text {
				t.Errorf("undone:\n%q\nwas\n%q", back, tt.text)
			}
		})
	}
	for _, text := range []string{"version = 5\n", "version = ", "version = 2\nproxy_plugins = { muster = { type = 'x' } }\n"} {
		if got, _, _, err := setOne(Containerd{Socket: sock}, text); err == nil || got != text {
			t.Errorf("%q: %v\n%s", text, err, got)
		}
	}
}

// TestContainerdReadsIt has the installed containerd say what it makes of each edited configuration.
func TestContainerdReadsIt(t *testing.T) {
	c, newest := Containerd{Version: 2, Socket: sock, Snapshotter: true, Root: "/root"}, Get(defaultConfig(t), nil, "version").(int64)
	if newest > 2 {
		c.Version = 3
	}
	const cri = "[plugins.'io.containerd.grpc.v1.cri'.containerd"
	for _, texts := range [][]string{
		{""},
		{"# no version\n"},
		{"[plugins.cri.containerd]\nsnapshotter = 'native'\n"},
		{"version = 2\n"},
		{"version = 2\n" + cri + "]\nsnapshotter = 'native'\n"},
		{"version = 2\n" + cri + ".runtimes.runc]\nruntime_type = 'io.containerd.runc.v2'\n"},
		{"version = 2\nimports = ['1.toml']\n" + cri + "]\n", "version = 2\n" + cri + "]\nsnapshotter = 'native'\n"},
		{fmt.Sprintf("version = %d\nimports = ['1.toml']\n", newest), "version = 2\n" + cri + ".runtimes.runc]\nruntime_type = 'x'\n"},
		{defaultConfig(t)},
	} {
		got, _, err := c.SetAll(texts)
		dir := t.TempDir()
		for i, text := range got {
			err = errors.Join(err, os.WriteFile(fmt.Sprintf("%s/%d.toml", dir, i), []byte(text), 0o644))
		}
		dump, e := exec.Command("containerd", "--config", dir+"/0.toml", "config", "dump").Output()
		if err = errors.Join(err, e); err != nil {
			t.Fatalf("%q: %v", got, err)
		}
		l := layouts[newest]
		if Get(string(dump), l.images, "snapshotter") != SnapshotterName || Get(string(dump), l.images, "disable_snapshot_annotations") != false ||
			Get(string(dump), l.registry, "config_path") != CertsDir || Get(string(dump), proxyTable, "address") != sock {
			t.Errorf("containerd does not use:\n%s", strings.Join(got, "---\n"))
		}
	}
}

// TestImports checks that the settings go where containerd reads them, and that they hide none of the site's.
func TestImports(t *testing.T) {
	const (
		certs   = "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/a:/b'\n"
		runtime = "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.containerd]\nsnapshotter = 'native'\nruntimes = {}\n"
		other   = "version = 2\nroot = '/data'\n"
	)
	for _, tt := range []struct {
		name    string
		version int64
		texts   []string
		edited  int
		certs   []string
	}{
		{"containerd 1 replaces a plug-in's table", 2, []string{certs, runtime, other}, 1, []string{CertsDir}},
		{"containerd 2 merges it", 3, []string{certs, runtime, other}, 1, []string{"/a", "/b"}},
		{"an import without the plug-in", 2, []string{certs, other}, 0, []string{"/a", "/b"}},
		{"an older import", 3, []string{"version = 4\n", certs, other}, 1, []string{"/a", "/b"}},
	} {
		c := Containerd{Version: tt.version, Socket: sock, Snapshotter: true}
		got, _, err := c.SetAll(tt.texts)
		if err != nil {
			t.Fatalf("%s: %v", tt.name, err)
		}
		config, err := c.Read(got)
		if err != nil || config.Snapshotter() != SnapshotterName || !slices.Equal(config.CertsDirs(), tt.certs) || config.Root() != "/data" {
			t.Errorf("%s: %v\n%q", tt.name, err, got)
		}
		for i, text := range got {
			if strings.Contains(text, `snapshotter = "muster"`) != (i == tt.edited) || Undo(text) != tt.texts[i] {
				t.Errorf("%s: file %d:\n%s", tt.name, i, text)
			}
		}
	}
}

// FuzzContainerd checks that whatever is accepted can be undone, and is stable.
func FuzzContainerd(f *testing.F) {
	for _, text := range []string{"version = 4\n", "[plugins.cri]\r\n", "\ufeff[plugins.cri.containerd]\nsnapshotter = 'x'", "[proxy_plugins]"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if strings.Contains(text, "# muster: ") {
			return
		}
		c := Containerd{Version: 3, Socket: sock, Snapshotter: true}
		got, _, _, err := setOne(c, text)
		if again, _, _, _ := setOne(c, got); Undo(got) != text || err == nil && again != got {
			t.Errorf("%q became %q, then %q", text, got, again)
		}
	})
}

func TestFindings(t *testing.T) {
	for text, want := range map[string]string{
		"version = 2\n[plugins.'io.containerd.grpc.v1.cri'.containerd]\ndiscard_unpacked_layers = true\n":                                "discard_unpacked_layers",
		"version = 3\n[plugins.'io.containerd.cri.v1.images']\ndiscard_unpacked_layers = true\n":                                         "discard_unpacked_layers",
		"version = 2\n[proxy_plugins.muster]\naddress = 'x'\n":                                                                           "does not use it",
		"version = 2\n[proxy_plugins.muster]\naddress = 'x'\n[plugins.'io.containerd.grpc.v1.cri'.containerd]\nsnapshotter = 'muster'\n": "disable_snapshot_annotations",
		"version = 3\n[plugins.'io.containerd.cri.v1.images']\nsnapshotter = 'muster'\n":                                                 "nothing can be pulled",
	} {
		config, err := Containerd{}.Read([]string{text})
		if err != nil {
			t.Fatal(err)
		}
		if f := config.Findings(); len(f) != 1 || !strings.Contains(f[0].Text, want) {
			t.Errorf("%s: %+v, want %q", text, f, want)
		}
	}
	if _, err := (Containerd{}).Read([]string{"version = 5\n"}); err == nil || !strings.Contains(err.Error(), "version 5") {
		t.Errorf("an unknown version: %v", err)
	}
	if _, err := (Containerd{}).Read([]string{"version = "}); err == nil {
		t.Error("a syntax error was accepted")
	}
}

func TestHosts(t *testing.T) {
	for _, text := range []string{
		"",
		"server = \"https://r\"\n",
		"server = \"https://r\"",
		"server = \"https://r\"\n\n[host.\"https://m\"]\n  capabilities = [\"pull\"]\n",
	} {
		got, err := HostsBeside(text, at, nil)
		if err != nil {
			t.Fatal(err)
		}
		if again, err := HostsBeside(got, at, nil); err != nil || again != got {
			t.Errorf("a second time: %v\n%s", err, again)
		}
		if m := strings.Index(got, "https://m"); m >= 0 && m < strings.Index(got, at) {
			t.Errorf("another mirror comes first:\n%s", got)
		}
		if back := Undo(got); back != text {
			t.Errorf("undone: %q, was %q", back, text)
		}
	}
	got, err := HostsBeside("", at, []string{"ca.crt", "me.cert", "me.key", "notes"})
	if err != nil || !strings.Contains(got, `ca = ["ca.crt"]`) || !strings.Contains(got, `client = [["me.cert", "me.key"]]`) || Undo(got) != "" {
		t.Errorf("beside certificates: %v\n%s", err, got)
	}
	if _, err := HostsBeside("host = 3\n", at, nil); err == nil {
		t.Error("a host that is none")
	}
}

func TestPodman(t *testing.T) {
	text, notes := Podman(at, []string{"docker.io", "quay.io", "r:5000"}, []string{"[[registry]]\nlocation = \"quay.io\"\n", "unqualified-search-registries = [\"docker.io\"]\n"})
	if len(notes) != 1 || !strings.Contains(notes[0], "quay.io") || strings.Contains(text, "quay.io") || !strings.Contains(text, at+"/r_5000") {
		t.Errorf("%q\n%s", notes, text)
	}
	var v any
	if err := toml.Unmarshal([]byte(text), &v); err != nil {
		t.Error(err)
	}
}

func TestDocker(t *testing.T) {
	for _, text := range []string{
		"", "{}", "{\n}\n", `{"data-root": "/x"}`, "{\n  \"data-root\": \"/x\"\n}\n", `{"registry-mirrors": []}`, "{\n  \"registry-mirrors\": [\n    \"https://m\"\n  ]\n}",
	} {
		got, err := Docker(text, at)
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		if again, err := Docker(got, at); err != nil || again != got {
			t.Errorf("a second time: %v\n%s", err, again)
		}
		if back := UndoDocker(got, at); back != text {
			t.Errorf("undone: %q, was %q", back, text)
		}
	}
	for _, text := range []string{"{", `{"registry-mirrors": 3}`, `{"x": "\"registry-mirrors\"", "registry-mirrors" : [ "https://m" ] }`} {
		if got, err := Docker(text, at); err != nil && got != text {
			t.Errorf("%s: %v", got, err)
		}
	}
}

// setOne edits a config.toml without imports, and also returns the directory of hosts.toml files that it names then.
func setOne(c Containerd, text string) (changed, certs string, notes []string, err error) {
	texts, notes, err := c.SetAll([]string{text})
	if err != nil {
		return Undo(text), "", nil, err
	}
	certs = CertsDir
	config, err := c.Read(texts)
	if err == nil && config.CertsDirs() != nil {
		certs = config.CertsDirs()[0]
	}
	return texts[0], certs, notes, nil
}
