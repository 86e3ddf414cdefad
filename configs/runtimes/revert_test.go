package runtimes

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/pelletier/go-toml/v2"
)

const (
	cri2 = "[plugins.'io.containerd.grpc.v1.cri'"
	cri3 = "[plugins.'io.containerd.cri.v1.images'"
)

var withSnapshotter = Containerd{Version: 2, Socket: sock, Mirror: at, Snapshotter: true, Root: "/var/lib/muster/state/containerd"}

// rewritten is a file as a tool leaves it that parses it and writes it again.
func rewritten(t *testing.T, text string) string {
	t.Helper()
	m, err := parse(text)
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	if err := toml.NewEncoder(&out).SetArraysMultiline(true).Encode(m); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func sameValues(a, b string) bool {
	x, errX := parse(a)
	y, errY := parse(b)
	return errX == nil && errY == nil && reflect.DeepEqual(withoutEmptyTables(x), withoutEmptyTables(y))
}

func TestRevertAfterRewrite(t *testing.T) {
	for _, site := range []string{
		"version = 2\n",
		"version = 2\n" + cri2 + ".containerd]\nsnapshotter = 'zfs'\n[proxy_plugins.other]\ntype = 'snapshot'\n",
		"version = 2\n" + cri2 + ".containerd]\ndisable_snapshot_annotations = false\n" + cri2 + ".registry]\nconfig_path = '" + CertsDir + "'\n",
		"version = 3\n" + cri3 + "]\nsnapshotter = 'overlayfs'\n",
		"version = 2\n" + cri2 + ".registry.mirrors.'docker.io']\nendpoint = [\n  'https://a', # first\n  'https://b',\n]\n",
		"version = 3\n" + cri3 + ".registry.mirrors.'*']\nendpoint = ['https://a']\n",
		"version = 2\n" + cri2 + ".registry.configs.r.tls]\nca_file = '/ca'\n",
	} {
		installed, notes, err := withSnapshotter.SetAll([]string{site})
		if err != nil || notes != nil {
			t.Fatalf("%s: %q, %v", site, notes, err)
		}
		if back, err := withSnapshotter.Revert(installed); err != nil || back[0] != site {
			t.Errorf("with markers: %v\n%q\nwas\n%q", err, back, site)
		}
		// A drop-in has a copy of everything. The first file may be unchanged, since such a tool need not write it.
		bare := rewritten(t, installed[0])
		for _, texts := range [][]string{{bare}, {bare, bare}, {installed[0], bare}} {
			back, err := withSnapshotter.Revert(texts)
			if err != nil || slices.ContainsFunc(back, func(text string) bool { return !sameValues(text, site) }) {
				t.Fatalf("%v:\n%s\nwas\n%s", err, strings.Join(back, "---\n"), site)
			}
			again, _, err := withSnapshotter.SetAll(back)
			before, _ := withSnapshotter.Read(texts)
			if after, _ := withSnapshotter.Read(again); err != nil || !after.Equivalent(before) {
				t.Errorf("applying it again would restart containerd: %v\n%s", err, strings.Join(again, "---\n"))
			}
		}
	}
}

// The record is lost if config.toml is replaced, and release 23c6fa9 wrote none.
func TestRevertWithoutRecord(t *testing.T) {
	const copied = "version = 2\n" + cri2 + ".containerd]\nsnapshotter = 'muster'\ndefault_runtime_name = 'nvidia'\n"
	for site, want := range map[string]string{
		"version = 2\n": "overlayfs",
		"version = 2\n" + cri2 + ".containerd]\nsnapshotter = 'zfs'\n":                                      "zfs",
		copied + "[proxy_plugins]\n[proxy_plugins.muster]\naddress = 'x'\n[proxy_plugins.muster.exports]\n": "overlayfs",
	} {
		back, err := withSnapshotter.Revert([]string{site, copied})
		config, _ := withSnapshotter.Read(back)
		if all := strings.Join(back, ""); err != nil || config.Snapshotter() != want || strings.Contains(all, "muster") || !strings.Contains(all, "nvidia") {
			t.Errorf("%v:\n%s", err, all)
		}
	}
}

func TestMirrorIsFirstEndpoint(t *testing.T) {
	got, _, _, err := setOne(withSnapshotter, "version = 2\n"+cri2+".registry.mirrors.'docker.io']\nendpoint = ['https://a']\n")
	want := map[string]any{
		"docker.io": map[string]any{"endpoint": []any{"http://" + at, "https://a"}}, "*": map[string]any{"endpoint": []any{"http://" + at}},
	}
	if err != nil || !reflect.DeepEqual(Get(got, layouts[2].registry, "mirrors"), want) || strings.Contains(got, "config_path") {
		t.Errorf("%v:\n%s", err, got)
	}
}

func TestRevertHostsAfterRewrite(t *testing.T) {
	for _, site := range []string{"", "server = 'https://r'\n[host.'https://m']\ncapabilities = ['pull']\n"} {
		installed, _ := HostsBeside(site, at, nil)
		if back, err := RevertHosts(rewritten(t, installed), at); err != nil || !sameValues(back, site) || (back == "") != (site == "") {
			t.Errorf("%v: %q, was %q", err, back, site)
		}
	}
}

func TestSandboxImageAndForeignRuntimes(t *testing.T) {
	for text, want := range map[string]string{
		"version = 2\n": "registry.k8s.io/pause ",
		"version = 2\n" + cri2 + "]\nsandbox_image = 'r/p:1'\n" + cri2 + ".containerd.runtimes]\nkata.snapshotter = 'devmapper'\nrunc.snapshotter = ''\n": "r/p:1 kata",
		"version = 3\n" + cri3 + "]\npinned_images.sandbox = 'r/p:2'\nruntime_platforms.a.snapshotter = 'x'\n" +
			"[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes]\nb.snapshotter = 'overlayfs'\nc.snapshotter = 'muster'\n": "r/p:2 a,b",
	} {
		config, err := withSnapshotter.Read([]string{text})
		if got := config.SandboxImage() + " " + strings.Join(config.ForeignRuntimes(), ","); err != nil || got != want {
			t.Errorf("%q, want %q: %v", got, want, err)
		}
	}
}

// FuzzRevert checks that whatever is accepted leaves a valid file without muster's snapshotter.
func FuzzRevert(f *testing.F) {
	f.Add("[proxy_plugins]\nmuster.type = 'snapshot'\n[plugins.cri]\ncontainerd.snapshotter = '''\nmuster'''")
	f.Add("\ufeffversion = 2\r\n" + cri2 + ".registry.mirrors.a]\r\nendpoint = [\r\n'http://" + at + "', 'b']")
	f.Add("proxy_plugins = {muster = {type = 'x'}}")
	f.Fuzz(func(t *testing.T, text string) {
		back, err := withSnapshotter.Revert([]string{text})
		if err != nil || strings.Contains(text, "# muster: ") {
			return
		}
		config, err := withSnapshotter.Read(back)
		if err != nil || config.Snapshotter() == SnapshotterName || config.text(proxyTable, "address") != "" {
			t.Errorf("%q became %q: %v", text, back, err)
		}
	})
}

func TestOtherProxy(t *testing.T) {
	for name, want := range map[string]string{"soci": "soci", "muster": "", "zfs": ""} {
		config, err := withSnapshotter.Read([]string{
			"version = 3\n" + cri3 + "]\nsnapshotter = '" + name + "'\n[proxy_plugins]\nsoci.address = 'a'\nmuster.address = 'b'\n",
		})
		if err != nil || config.OtherProxy() != want {
			t.Errorf("%s: %q, %v", name, config.OtherProxy(), err)
		}
	}
}

func TestInvalidConfigurationNamesTheCause(t *testing.T) {
	for text, cause := range map[string]string{
		"version = '2'\n":                `not "2"`,
		"version = 2\nroot\u00a0= '/'\n": "line 2: ",
	} {
		if _, _, err := (Containerd{}).SetAll([]string{text}); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("%q: %v, want %s", text, err, cause)
		}
	}
}
